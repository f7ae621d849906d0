//! ModelPack's way to name a model in a volume: by its reference in a registry. KServe creates such volumes.

use crate::pin::Pin;
use mooncake_proto::{
    source::{Reference, Source},
    text::cut,
};

/// The volume attribute that has the reference.
pub(crate) const ATTRIBUTE: &str = "model.csi.modelpack.org/reference";
/// Some volumes set this attribute to `image`, which is its only value.
pub(crate) const TYPE_ATTRIBUTE: &str = "model.csi.modelpack.org/type";

/// `REGISTRY/REPOSITORY[:TAG|@DIGEST]`.
#[derive(Debug, PartialEq)]
pub(crate) struct ModelReference {
    /// The reference, written as a Pin's source.
    pub source: String,
    parsed: Reference,
}

impl ModelReference {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let source = format!("oci://{}", text.trim().trim_start_matches("oci://"));
        match Source::parse(&source) {
            Ok(Source::Registry(parsed)) => Ok(Self { source, parsed }),
            _ => Err(format!(
                "{ATTRIBUTE} is {:?}. Write it as REGISTRY/REPOSITORY:TAG or REGISTRY/REPOSITORY@sha256:HEX",
                cut(text)
            )),
        }
    }

    /// How the Pin spells this source, if it has it now or keeps a version of it.
    pub(crate) fn source_in(&self, pin: &Pin) -> Option<String> {
        let kept = pin
            .status
            .iter()
            .flat_map(|status| status.kept())
            .map(|kept| kept.source);
        let mut sources = kept.chain(pin.spec["source"].as_str().map(str::to_owned));
        sources.find(|source| self.is(source))
    }

    fn is(&self, source: &str) -> bool {
        let Ok(Source::Registry(other)) = Source::parse(source.trim()) else {
            return false;
        };
        let own = &self.parsed;
        (&own.registry, &own.repository, &own.object) == (&other.registry, &other.repository, &other.object)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oci_reference_matches_equivalent_source_urls_but_not_another_tag_or_registry() {
        for (reference, source, expected) in [
            ("host/org/m:v1", "oci://host/org/m:v1", true),
            ("host/org/m", "oci://HOST/org/m:latest", true),
            ("host/m@sha256:HEX", "oci://host/m:v1@sha256:HEX", true),
            ("host/org/m:v1", "oci://host/org/m:v2", false),
            ("host/org/m:v1", "oci://mirror/org/m:v1", false),
            ("org/m", "hf://org/m", false),
        ] {
            let [reference, source] = [reference, source].map(|text| text.replace("HEX", &"a".repeat(64)));
            assert_eq!(
                ModelReference::parse(&reference).unwrap().is(&source),
                expected,
                "{reference} and {source}"
            );
        }
        assert!(ModelReference::parse("hf://org/m").is_err());
    }
}
