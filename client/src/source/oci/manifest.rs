//! Turns a manifest or an index into files. Pure.

use super::unusable;
use crate::task::SourceFailure;
use mooncake_proto::{digest::Digest, source::registry::parse_digest, text::cut};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};

/// The annotations that hold a layer's path: ModelPack's and Docker's, its earlier spelling, and that of ORAS.
const PATHS: [&str; 3] = [
    "org.cncf.model.filepath",
    "org.cnai.model.filepath",
    "org.opencontainers.image.title",
];
/// ORAS marks a packed directory with one of these.
const UNPACK: [&str; 2] = ["io.deis.oras.content.unpack", "land.oras.content.unpack"];
const IMAGE_CONFIGS: [&str; 2] = ["oci.image.config.v1+json", "docker.container.image.v1+json"];
/// The length of one `sha256:HEX`. An image's configuration has one for each layer.
const DIGEST_BYTES: u64 = 71;
/// The formats whose tar layers are archives even if they have a title.
const PACKERS: [&str; 5] = [
    "cncf.model.",
    "cnai.model.",
    "docker.ai.",
    "docker.image.",
    "kitops.",
];
/// The stem and extension for layers that have no path, by media type.
const NAMES: [(&str, &str, &str); 13] = [
    ("docker.ai.gguf.v3", "model", ".gguf"),
    ("docker.ai.safetensors", "model", ".safetensors"),
    ("docker.ai.mmproj", "model", ".mmproj"),
    ("docker.ai.chat.template.jinja", "template", ".jinja"),
    ("docker.ai.license", "LICENSE", ""),
    ("ollama.image.model", "model", ".gguf"),
    ("ollama.image.projector", "mmproj", ".gguf"),
    ("ollama.image.adapter", "adapter", ".gguf"),
    ("ollama.image.template", "template", ""),
    ("ollama.image.system", "system", ""),
    ("ollama.image.params", "params", ".json"),
    ("ollama.image.messages", "messages", ".json"),
    ("ollama.image.license", "LICENSE", ""),
];
/// The maximum number of manifests that an error message lists.
const MAX_NAMED: usize = 8;

#[derive(Deserialize)]
struct Json {
    config: Option<Descriptor>,
    layers: Option<Vec<Descriptor>>,
    manifests: Option<Vec<Descriptor>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Descriptor {
    #[serde(default)]
    media_type: String,
    digest: String,
    size: u64,
    annotations: Option<BTreeMap<String, String>>,
    platform: Option<Platform>,
    /// Ollama's name of a tensor.
    name: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Platform {
    os: String,
    architecture: String,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Document {
    /// An index, with the digest of the manifest that was chosen from it.
    Index(Digest),
    Manifest(Vec<Layer>),
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Layer {
    pub(super) path: Option<String>,
    pub(super) digest: Digest,
    pub(super) size_bytes: u64,
    pub(super) media_type: String,
    pub(super) is_archive: bool,
    /// Part of a container's filesystem, rather than of a model's directory.
    pub(super) is_image: bool,
}

impl Descriptor {
    /// The media type without the prefix `application/vnd.` and without parameters.
    fn kind(&self) -> &str {
        let kind = self.media_type.split(';').next().unwrap_or_default().trim();
        kind.trim_prefix("application/vnd.")
    }

    fn annotation(&self, name: &str) -> Option<&str> {
        let value = self.annotations.as_ref()?.get(name)?;
        Some(value.as_str()).filter(|value| !value.is_empty())
    }

    fn path(&self) -> Option<&str> {
        let in_type = || {
            self.media_type
                .split(';')
                .find_map(|part| part.trim().strip_prefix("name="))
        };
        let ollama = || {
            self.name
                .as_deref()
                .or_else(in_type)
                .filter(|_| self.kind().starts_with("ollama."))
        };
        let path = PATHS
            .iter()
            .find_map(|name| self.annotation(name))
            .or_else(ollama)?;
        Some(path.trim_start_matches("./"))
    }

    fn digest(&self) -> Result<Digest, SourceFailure> {
        parse_digest(&self.digest).ok_or_else(|| {
            unusable(format!(
                "{:?} is not a SHA-256 digest. Push the OCI artifact again with SHA-256 digests",
                cut(&self.digest)
            ))
        })
    }

    /// Whether the layer must be unpacked. Its media type is not enough, because ORAS gives a plain file the type of a
    /// tar layer.
    fn is_archive(&self, is_image: bool) -> bool {
        let is_tar = self.kind().split(['.', '+']).any(|word| word == "tar");
        let is_packed =
            is_image || self.path().is_none() || PACKERS.iter().any(|name| self.kind().starts_with(name));
        (is_tar && is_packed) || UNPACK.iter().any(|name| self.annotation(name) == Some("true"))
    }

    fn platform(&self) -> Option<String> {
        self.platform
            .as_ref()
            .map(|it| format!("{}/{}", it.os, it.architecture))
    }
}

impl Layer {
    pub(super) fn describe(&self) -> String {
        let path = self.path.as_ref().map(|path| format!("{:?}, ", cut(path)));
        format!(
            "sha256:{} ({}{:?})",
            self.digest,
            path.unwrap_or_default(),
            cut(&self.media_type)
        )
    }
}

pub(super) fn parse(bytes: &[u8]) -> Result<Document, SourceFailure> {
    let invalid = |why: &str| {
        unusable(format!(
            "the registry's response is not an OCI manifest or index: {why}"
        ))
    };
    let json: Json =
        serde_json::from_slice(bytes).map_err(|e| invalid(&format!("{:?}", cut(&e.to_string()))))?;
    match (json.layers, json.manifests) {
        (Some(layers), None) => {
            // The configuration's media type does not prove that this is an image, because ORAS users give plain files
            // an empty configuration of that type. A real one is large enough to list every layer's digest.
            let is_image = json.config.is_some_and(|config| {
                IMAGE_CONFIGS.contains(&config.kind()) && config.size >= DIGEST_BYTES * layers.len() as u64
            });
            name_layers(&layers, is_image).map(Document::Manifest)
        }
        (None, Some(manifests)) => choose(manifests).map(Document::Index),
        _ => Err(invalid("it must have either `layers` or `manifests`")),
    }
}

/// Chooses one manifest of an index. It ignores this node's architecture, so that every node makes the same choice.
fn choose(mut manifests: Vec<Descriptor>) -> Result<Digest, SourceFailure> {
    let is_on = |manifest: &Descriptor, platform: &str| manifest.platform().as_deref() == Some(platform);
    // Skip attestation manifests.
    manifests
        .retain(|it| !is_on(it, "unknown/unknown") && it.annotation("vnd.docker.reference.type").is_none());
    let usual = Vec::from_iter(manifests.iter().filter(|it| is_on(it, "linux/amd64")));
    match (&manifests[..], &usual[..]) {
        ([], _) => Err(unusable("its index lists no model")),
        ([only], _) | (_, &[only]) => only.digest(),
        _ => {
            let describe = |it: &Descriptor| {
                let name = it
                    .annotation("org.opencontainers.image.ref.name")
                    .map(str::to_owned);
                format!(
                    "{:?}",
                    cut(&format!(
                        "{} {}",
                        it.digest,
                        name.or(it.platform()).unwrap_or_default()
                    ))
                    .trim()
                )
            };
            Err(unusable(format!(
                "its index lists {} manifests. Choose one with @DIGEST: {}",
                manifests.len(),
                Vec::from_iter(manifests.iter().take(MAX_NAMED).map(describe)).join(", ")
            )))
        }
    }
}

fn name_layers(layers: &[Descriptor], is_image: bool) -> Result<Vec<Layer>, SourceFailure> {
    let default = |layer: &Descriptor| {
        let known = NAMES.iter().find(|(kind, ..)| *kind == layer.kind());
        known
            .filter(|_| layer.path().is_none())
            .map(|(_, stem, extension)| (*stem, *extension))
    };
    let (mut counts, mut numbers) = (BTreeMap::<_, usize>::new(), BTreeMap::<_, usize>::new());
    layers
        .iter()
        .filter_map(default)
        .for_each(|name| *counts.entry(name).or_default() += 1);
    let (mut named, mut seen) = (Vec::new(), BTreeSet::new());
    for layer in layers {
        let path = default(layer).map(|name @ (stem, extension)| {
            let number = numbers.entry(name).and_modify(|number| *number += 1).or_insert(1);
            match counts[&name] {
                1 => format!("{stem}{extension}"),
                count => format!("{stem}-{number:05}-of-{count:05}{extension}"),
            }
        });
        let (path, digest) = (path.or(layer.path().map(str::to_owned)), layer.digest()?);
        if seen.insert((path.clone(), digest)) {
            named.push(Layer {
                path,
                digest,
                size_bytes: layer.size,
                media_type: layer.media_type.clone(),
                is_archive: layer.is_archive(is_image),
                is_image,
            });
        }
    }
    Ok(named)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn descriptor(kind: &str, extra: Value) -> Value {
        let digest = Digest::sha256(format!("{kind}{extra}").as_bytes());
        let mut all = json!({"mediaType": format!("application/vnd.{kind}"), "digest": format!("sha256:{digest}"), "size": 1});
        all.as_object_mut()
            .unwrap()
            .extend(extra.as_object().cloned().unwrap_or_default());
        all
    }

    /// Each layer's path; in brackets if it is an archive.
    fn paths(config: &str, layers: &[(&str, Value)]) -> Vec<String> {
        let layers = Vec::from_iter(layers.iter().map(|(kind, extra)| descriptor(kind, extra.clone())));
        let (config, size) = config.split_once(' ').unwrap_or((config, "500"));
        let config = descriptor(config, json!({"size": size.parse::<u64>().unwrap()}));
        let manifest = json!({"config": config, "layers": layers});
        let Document::Manifest(layers) = parse(manifest.to_string().as_bytes()).unwrap() else {
            panic!("not a manifest")
        };
        let show = |layer: Layer| match (layer.path.unwrap_or_default(), layer.is_archive) {
            (path, true) => format!("[{path}]"),
            (path, false) => path,
        };
        layers.into_iter().map(show).collect()
    }

    #[test]
    fn layer_paths_and_archives_are_recognized_in_each_packaging_format() {
        let at = |key: usize, path: &str| json!({"annotations": {PATHS[key]: path}});
        let model_pack = [
            ("cncf.model.weight.v1.raw", at(0, "a/w.bin")),
            ("cncf.model.weight.v1.raw", at(0, "a/w.bin")),
            ("cnai.model.doc.v1.raw", at(1, "README")),
            ("cncf.model.code.v1.tar+zstd", at(2, "code")),
            ("kitops.modelkit.model.v1.tar", Value::Null),
        ];
        assert_eq!(
            paths("cncf.model.config.v1+json", &model_pack),
            ["a/w.bin", "README", "[code]", "[]"]
        );
        let oras = [
            ("oci.image.layer.v1.tar", at(2, "./w.bin")),
            ("oci.image.layer.v1.tar+gzip", at(2, "x.tgz")),
            (
                "oci.image.layer.v1.tar+gzip",
                json!({"annotations": {PATHS[2]: "dir", UNPACK[0]: "true"}}),
            ),
            ("oci.empty.v1+json", json!({"annotations": null})),
        ];
        assert_eq!(paths("oci.empty.v1+json", &oras), ["w.bin", "x.tgz", "[dir]", ""]);
        assert_eq!(paths(IMAGE_CONFIGS[0], &oras[..1]), ["[w.bin]"]);
        assert_eq!(paths("oci.image.config.v1+json 2", &oras[..1]), ["w.bin"]);
        let docker = [
            ("docker.ai.gguf.v3", json!({"size": 2})),
            ("docker.ai.gguf.v3", json!({"size": 3})),
            ("docker.ai.license", Value::Null),
            ("docker.ai.vllm.config.tar", Value::Null),
        ];
        let expected = [
            "model-00001-of-00002.gguf",
            "model-00002-of-00002.gguf",
            "LICENSE",
            "[]",
        ];
        assert_eq!(paths("docker.ai.model.config.v0.1+json", &docker), expected);
        let ollama = [
            ("ollama.image.model", Value::Null),
            ("ollama.image.params", Value::Null),
            ("ollama.image.tensor", json!({"name": "a.weight"})),
            ("ollama.image.tensor; name=b.weight; dtype=F16", Value::Null),
        ];
        assert_eq!(
            paths(IMAGE_CONFIGS[1], &ollama),
            ["model.gguf", "params.json", "a.weight", "b.weight"]
        );
    }

    #[test]
    fn index_resolves_to_its_only_or_amd64_manifest_and_fails_otherwise() {
        let on = |platform: &str| {
            let (os, architecture) = platform.split_once('/').unwrap();
            descriptor(
                "oci.image.manifest.v1+json",
                json!({"platform": {"os": os, "architecture": architecture}}),
            )
        };
        let choose = |platforms: &[&str]| {
            let index = json!({"manifests": Vec::from_iter(platforms.iter().map(|it| on(it)))});
            parse(index.to_string().as_bytes()).map_err(|e| e.to_string())
        };
        let only = |platform| {
            Ok(Document::Index(
                parse_digest(on(platform)["digest"].as_str().unwrap()).unwrap(),
            ))
        };
        assert_eq!(choose(&["unknown/unknown", "linux/arm64"]), only("linux/arm64"));
        assert_eq!(choose(&["linux/arm64", "linux/amd64"]), only("linux/amd64"));
        assert!(
            choose(&["linux/arm64", "linux/s390x"])
                .unwrap_err()
                .contains("linux/s390x")
        );
        assert!(choose(&[]).unwrap_err().contains("no model"));
        assert!(parse(br#"{"schemaVersion": 1, "fsLayers": []}"#).is_err());
    }
}
