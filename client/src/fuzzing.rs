//! Fuzz targets for private parsers. They are not part of the library's API.

/// A journal with this content after its header.
pub fn journal(data: &[u8]) {
    crate::store::fuzz_journal(data);
}

/// What a registry sends as a manifest or an index.
pub fn oci_manifest(data: &[u8]) {
    crate::source::fuzz_manifest(data);
}

/// What a client sends to the hub endpoint.
pub fn hub_requests(data: &[u8]) {
    crate::hub::fuzz_requests(data);
}
