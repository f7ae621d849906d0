//! Fuzz targets. No input may panic, hang or exhaust memory, and what is accepted must satisfy the assertions.

use mooncake_client::{
    source::{AllowList, Location},
    transport::frame::Header,
};
use mooncake_codec::{BaseIndex, Decoder, Encoder, Location as BaseLocation, Tensors};
use mooncake_model_files::signature::{Key, Signature, detached};
use mooncake_proto::{
    backup,
    hello::{self, HelloConfig, Purpose, Secret},
    ids::{JobId, NodeId},
    manifest::{Checksum, INLINE_SOURCE, Manifest, ValidateOptions, validate},
    text::escape,
};
use mooncake_runtime::units;
use mooncake_state::{State, log::Entry};
use std::path::{Component, Path};

/// The target with this name.
pub fn target(name: &str) -> Option<fn(&[u8])> {
    Some(match name {
        "request" => request,
        "wire" => wire,
        "stored" => stored,
        "text" => text,
        "config" => config,
        "block" => block,
        "weights" => weights,
        "journal" => mooncake_client::fuzzing::journal,
        "hub" => mooncake_client::fuzzing::hub_requests,
        "oci" => mooncake_client::fuzzing::oci_manifest,
        "signature" => signature,
        _ => return None,
    })
}

fn request(data: &[u8]) {
    let Ok(request) = serde_json::from_slice(data) else {
        return;
    };
    let Ok(job) = validate(request, ValidateOptions::default()) else {
        return;
    };
    assert_eq!(Manifest::decode(&job.manifest.encode()).unwrap(), job.manifest);
    for file in &job.manifest.files {
        assert!(
            Path::new(&file.path)
                .components()
                .all(|part| matches!(part, Component::Normal(_)))
        );
        if let Some(last) = file.chunk_count.checked_sub(1) {
            assert_eq!(file.chunk_range(last).end, file.size_bytes);
        }
    }
}

/// Fuzzes both ends of the handshake, and the peer frame header.
fn wire(data: &[u8]) {
    if let Some(Ok(header)) = data.first_chunk().map(Header::decode) {
        assert_eq!(Header::decode(&header.encode()).unwrap(), header);
    }
    let config = HelloConfig {
        cluster_id: "c".into(),
        secret: Secret::new(b"unknown to the fuzzer").ok(),
        node_id: "1".into(),
        instance_id: String::new(),
        software: String::new(),
        features: 0,
    };
    let stream = || tokio::io::join(data, tokio::io::sink());
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build();
    runtime.unwrap().block_on(async {
        assert!(
            hello::accept(&mut stream(), &config, &[Purpose::Raft])
                .await
                .is_err()
        );
        assert!(
            hello::connect(&mut stream(), &config, Purpose::Raft)
                .await
                .is_err()
        );
    });
}

/// Fuzzes the decoders of log entries of every release, snapshots, manifests, Raft records and backups.
fn stored(data: &[u8]) {
    if let Ok(entry) = Entry::decode(data) {
        assert_eq!(Entry::decode(&entry.encode().unwrap()).unwrap(), entry);
    }
    let _ = State::new().apply_encoded(1, data);
    if let Ok(state) = State::decode_snapshot(data) {
        State::decode_snapshot(&state.encode_snapshot()).unwrap();
    }
    let _ = Manifest::decode(data);
    let _ = mooncake_raft_store::decode_entry(data);
    let _ = mooncake_raft_store::decode_vote(data);
    let _ = mooncake_raft_store::decode_snapshot_meta(data);
    let _ = backup::verify(data);
}

/// Fuzzes the parsers of values that users type: units, ids, addresses, sources, patterns and file names.
fn text(data: &[u8]) {
    let Ok(text) = str::from_utf8(data) else { return };
    assert!(!escape(text).contains(char::is_control));
    let _ = (
        units::size(text),
        units::rate(text),
        units::duration(text),
        units::millis(text),
    );
    let _ = (NodeId::parse(text), JobId::parse(text), Checksum::parse(text));
    let _ = text.parse::<mooncake_master::config::InitialCluster>();
    let _ = (Location::parse(text), AllowList::parse(&[text]));
    let (first, rest) = text.split_once('\n').unwrap_or((text, text));
    if let Ok(mut filter) = mooncake_model_files::Filter::new(&[first.into()], &[], false) {
        let _ = filter.accept(rest);
    }
    mooncake_model_files::check_model([(first, 1)], |_| Some(rest.into()));
    let mut filter = mooncake_model_files::Filter::default().with_weights("auto".parse().ok());
    let _ = filter.choose_weights(&mut Vec::from_iter(text.lines()), |path| (path, 1));
    let files = Vec::from_iter(text.lines().map(|path| (path, 1 << (path.len() % 40))));
    if let Some((path, _)) = files.first() {
        assert!(mooncake_model_files::pull_set(&files, path)[0]);
        mooncake_model_files::missing_part(&files[1..], &files, &Default::default());
    }
}

/// Parses the input as a public key, as a signature bundle, and as the statement inside a bundle.
fn signature(data: &[u8]) {
    let keys = Key::from_pem(Path::new("key"), &String::from_utf8_lossy(data)).unwrap_or_default();
    // Also wrap the input as a bundle's payload, because random mutations rarely leave base64 valid.
    let wrapped = serde_json::json!({
        "mediaType": "application/vnd.dev.sigstore.bundle.v0.3+json",
        "dsseEnvelope": {
            "payload": detached(data).url.strip_prefix(INLINE_SOURCE),
            "payloadType": "application/vnd.in-toto+json",
            "signatures": [{"sig": ""}],
        },
    });
    for bundle in [data, wrapped.to_string().as_bytes()] {
        let error = match Signature::parse(bundle) {
            Ok(signature) => {
                assert!(signature.files().keys().all(|path| !signature.ignores(path)));
                let files = signature.files().iter();
                signature
                    .check(files.map(|(path, digest)| (&**path, Some(*digest))))
                    .unwrap();
                signature.signer(&Vec::from_iter(&keys)).unwrap_err()
            }
            Err(error) => error,
        };
        assert!(!error.to_string().contains(char::is_control));
    }
}

fn read_from(bytes: &[u8], offset: u64, to: &mut [u8]) -> bool {
    let from = bytes.get(offset as usize..).and_then(|rest| rest.get(..to.len()));
    from.map(|from| to.copy_from_slice(from)).is_some()
}

/// Decodes the input as a compressed block. Its first three bytes give the decoded length in 19 bits, which can exceed
/// the codec's longest piece.
fn block(data: &[u8]) {
    thread_local!(static DECODER: std::cell::RefCell<Decoder> = Default::default());
    static BASE: [u8; 1 << 19] = [7; _];
    let Some((&[low, middle, high], encoded)) = data.split_first_chunk() else {
        return;
    };
    let mut block = vec![0; u32::from_le_bytes([low, middle, high & 7, 0]) as usize];
    let mut base = |at: BaseLocation, to: &mut [u8]| read_from(&BASE, at.offset, to);
    let _ = DECODER.with_borrow_mut(|decoder| decoder.decode(encoded, &mut base, &mut block));
}

/// Parses the input as a weights file, and as a JSON document that describes weights. If its header is accepted, its
/// blocks must round-trip through the codec, with a shifted copy as the base.
fn weights(data: &[u8]) {
    let paths = [
        "m.safetensors",
        "m.gguf",
        "m.onnx",
        "m.bin",
        "m.bin.index.json",
        "model_index.json",
        "modules.json",
        "config.json",
        "adapter_config.json",
    ];
    let (files, mut declared) = (
        paths.map(|path| (path, data.len() as u64)),
        mooncake_model_files::Declarations::default(),
    );
    let reads = [declared.headers(&files), declared.documents(&files)].concat();
    declared.serve(reads, |_, offset, bytes| {
        bytes.copy_from_slice(&data[offset as usize..][..bytes.len()]);
        true
    });
    assert!(
        !mooncake_model_files::summarize(&files, &declared)
            .components
            .is_empty()
    );
    let mut filter = mooncake_model_files::Filter::default();
    filter.accept(paths[0]).unwrap();
    assert!(
        filter
            .check(&files, &declared)
            .unwrap()
            .iter()
            .all(|warning| !warning.detail.contains(char::is_control))
    );

    // Pad some inputs with zeros, so that they form one block of several codec pieces.
    let (size, block_size) = match data.len() % 8 {
        0 | 1 => (data.len() + (300 << 10), 1 << 19),
        _ => (data.len(), 101),
    };
    let mut file = data.to_vec();
    file.resize(size, 0);
    let data = &file[..];
    for path in ["m.safetensors", "m.gguf"] {
        let Ok(tensors) = Tensors::read(path, data.len() as u64, &mut &data[..]) else {
            continue;
        };
        let index = BaseIndex::new([(0, tensors.clone())].into_iter());
        let mut base = |at: BaseLocation, to: &mut [u8]| read_from(&data[data.len() % 2..], at.offset, to);
        let (mut encoder, mut decoder) = (Encoder::default(), Decoder::default());
        for (number, block) in data.chunks(block_size).enumerate() {
            let spans = tensors.spans((number * block_size) as u64, block.len(), Some(&index));
            let (mut encoded, mut decoded) = (Vec::new(), vec![0; block.len()]);
            let mut read = |at: usize, to: &mut [u8]| read_from(block, at as u64, to);
            encoder
                .encode(&spans, &mut read, &mut base, 1 << 20, &mut encoded)
                .unwrap();
            decoder.decode(&encoded, &mut base, &mut decoded).unwrap();
            assert_eq!(decoded, block);
        }
    }
}

fn config(data: &[u8]) {
    for suffix in [".toml", ".yaml"] {
        let file = tempfile::NamedTempFile::with_suffix(suffix).unwrap();
        std::fs::write(&file, data).unwrap();
        let line = [
            "fuzz".into(),
            "--config".into(),
            file.path().as_os_str().to_owned(),
        ];
        let _ = mooncake_client::config::Flags::read(line.clone());
        let _ = mooncake_master::config::Config::load(line);
    }
}
