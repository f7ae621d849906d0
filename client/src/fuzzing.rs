//! Fuzz targets for private parsers. They are not part of the library's API.

/// Parses `data` as the content of a journal after its header.
pub fn journal(data: &[u8]) {
    crate::store::fuzz_journal(data);
}

/// Parses `data` as a manifest or an index from an OCI registry.
pub fn oci_manifest(data: &[u8]) {
    crate::source::fuzz_manifest(data);
}

/// Parses `data` as a client's requests to the hub endpoint.
pub fn hub_requests(data: &[u8]) {
    crate::hub::fuzz_requests(data);
}
