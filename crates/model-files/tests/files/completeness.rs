//! What makes a model incomplete, and what does not.

use super::*;
use serde_json::json;

#[test]
fn listing_warns_of_missing_shards_lfs_pointers_and_partial_downloads() {
    let dir = directory(&[
        "t/m-00001-of-00002.bin",
        "v.data-00000-of-00001",
        "best-1-of-3.txt",
        "x.gguf.part",
    ]);
    let index =
        r#"{"weight_map": {"a": "m-00001-of-00002.bin", "b": "m-00002-of-00002.bin", "c": "head.bin"}}"#;
    fs::write(dir.path().join("t/m.bin.index.json"), index).unwrap();
    let pointer = format!(
        "version https://git-lfs.github.com/spec/v1\noid sha256:{:064}\nsize 5\n",
        0
    );
    fs::write(dir.path().join("p.onnx"), pointer).unwrap();
    let tree = list(&dir, "", "").unwrap();
    assert_warns(
        &tree,
        "missing_shard",
        r#""t/head.bin", "t/m-00002-of-00002.bin""#,
    );
    assert_warns(&tree, "lfs_pointer", r#""p.onnx""#);
    assert_warns(&tree, "partial_download", r#""x.gguf.part""#);
    let huge = list(directory(&["m-001-of-4000000006.gguf"]), "", "").unwrap();
    assert!(huge.warnings[0].detail.contains("and 4000000000 more"));
}

#[test]
fn incomplete_model_is_detected_from_file_names_and_sizes_alone() {
    let index = ("model.safetensors.index.json", 900);
    let (state, sharded) = (
        ("trainer_state.json", 900),
        ("pytorch_model_fsdp_0/__0_0.distcp", 1 << 30),
    );
    for (files, expected) in [
        (&[("config.json", 134), ("model.safetensors", 9000)][..], None),
        (&[("model.safetensors", 134)], Some("lfs_pointer")),
        (&[index], Some("missing_shard")),
        (&[state, sharded], Some("missing_file")),
        (
            &[state, ("global_step5/mp_rank_00_model_states.pt", 9000)],
            Some("missing_file"),
        ),
        (&[state, sharded, ("adapter_model.safetensors", 9000)], None),
        (&[state, ("tokenizer.json", 900)], None),
        (&[index, ("training_args.bin", 9000)], Some("missing_shard")),
        (&[index, ("pytorch_model.bin", 9000)], None),
        (&[index, ("mm_projector.bin", 9000)], Some("missing_shard")),
        (&[("model-1-of-61.safetensors", 9000)], Some("missing_shard")),
        (&[("model-1-of-2.gguf", 9000), ("model-2-of-2.gguf", 9000)], None),
        (&[("model-00001-of-00001.safetensors", 0)], Some("missing_shard")),
        (&[index, ("rank0.engine", 9000)], None),
        (&[("notes-1-of-2.txt", 9000)], None),
        (
            &[index, ("model-00001-of-00002.safetensors", 9000)],
            Some("missing_shard"),
        ),
    ] {
        let warnings = check_model(files.iter().copied(), |_| None);
        let found = warnings.iter().find(|warning| is_incomplete(warning));
        assert_eq!(found.map(|warning| &*warning.code), expected, "{files:?}");
    }
}

/// Builds a safetensors file with one tensor of 2,000 bytes for each name.
fn safetensors(tensors: &[&str]) -> Vec<u8> {
    let mut header = json!({"__metadata__": {"format": "pt"}});
    for (at, name) in tensors.iter().enumerate() {
        header[name] =
            json!({"dtype": "F16", "shape": [1000], "data_offsets": [at * 2000, at * 2000 + 2000]});
    }
    let header = header.to_string();
    [
        &(header.len() as u64).to_le_bytes(),
        header.as_bytes(),
        &vec![7; tensors.len() * 2000],
    ]
    .concat()
}

/// Builds a GGUF file with a header that takes several reads, and a Q4_K tensor of 512 elements.
fn gguf() -> Vec<u8> {
    let text = |text: &str| [&(text.len() as u64).to_le_bytes(), text.as_bytes()].concat();
    let [one, zero, numbers] = [1u64, 0, 512].map(u64::to_le_bytes);
    let [version, string, dimensions, kind] = [3u32, 8, 1, 12].map(u32::to_le_bytes);
    let (key, value, name) = (text("tokenizer"), text(&"t".repeat(3 << 20)), text("w"));
    let mut file = [
        &b"GGUF"[..],
        &version,
        &one,
        &one,
        &key,
        &string,
        &value,
        &name,
        &dimensions,
        &numbers,
        &kind,
        &zero,
    ]
    .concat();
    file.resize(file.len().next_multiple_of(32) + 2 * 144, 0);
    file
}

/// Lists a directory with these files, and returns the codes of the warnings that mark the model as incomplete.
fn faults(files: &[(&str, &[u8])], exclude: &str) -> String {
    let dir = directory(&Vec::from_iter(files.iter().map(|(path, _)| *path)));
    files
        .iter()
        .for_each(|(path, bytes)| fs::write(dir.path().join(path), bytes).unwrap());
    let warnings = list(&dir, "", exclude)
        .unwrap()
        .warnings
        .into_iter()
        .filter(is_incomplete);
    Vec::from_iter(warnings.map(|warning| warning.code)).join(" ")
}

#[test]
fn file_shorter_than_its_header_declares_is_reported_as_truncated() {
    let names = Vec::from_iter((0..50).map(|n| format!("layer.{n}")));
    let zip = [&b"PK\x03\x04"[..], &[1; 100_000], b"PK\x05\x06", &[0; 18]].concat();
    let onnx = [&b"\x08\x08\x12\x05torch\x3a\x80\x20"[..], &[1; 4096], b"\x42"].concat();
    for (path, whole) in [
        (
            "model.safetensors",
            safetensors(&Vec::from_iter(names.iter().map(String::as_str))),
        ),
        ("m.gguf", gguf()),
        ("pytorch_model.bin", zip),
        ("model.onnx", onnx),
        (
            "model_index.json",
            br#"{"_class_name": "Pipeline", "_version": "1"}"#.into(),
        ),
    ] {
        assert_eq!(faults(&[(path, &whole)], ""), "", "{path}");
        for length in [20, whole.len() / 2, whole.len() - 1] {
            assert_eq!(
                faults(&[(path, &whole[..length])], ""),
                "truncated_file",
                "{path} {length}"
            );
        }
        assert_eq!(
            faults(&[(path, &[0xa5; 5000])], ""),
            "",
            "{path} in an unknown format"
        );
    }
}

#[test]
fn shards_and_tensors_that_the_index_names_must_exist() {
    let [zero, one, two] = [0, 1, 2].map(|n| format!("model-0000{n}-of-00002.safetensors"));
    let [a, b, c] = ["a", "b", "c"].map(|name| safetensors(&[name]));
    let index = json!({"weight_map": {"a": zero, "b": one, "c": two}}).to_string();
    let all = [
        ("model.safetensors.index.json", index.as_bytes()),
        (&zero, &a),
        (&one, &b),
        (&two, &c),
    ];
    assert_eq!(faults(&all, ""), "");
    for shard in [&zero, &one, &two] {
        assert_eq!(faults(&all, shard), "missing_shard", "{shard}");
    }
    assert_eq!(
        faults(&[all[0], all[1], all[2], (&two, &b)], ""),
        "missing_tensor"
    );
    assert_eq!(
        faults(&[all[0], ("model.safetensors", &a)], ""),
        "",
        "a stale index"
    );

    assert_eq!(
        faults(&[all[0], all[1], all[2], (&two, &[0; 4000])], ""),
        "missing_shard",
        "preallocated"
    );
    assert_eq!(
        faults(&[(all[0].0, b""), all[1], all[2], all[3]], ""),
        "truncated_file"
    );
    assert_eq!(
        faults(&[(&format!(".{two}.aB3x"), b"x")], ""),
        "",
        "a temporary file of rsync"
    );

    let fewer = json!({"weight_map": {"a": "model-00001-of-00009.safetensors"}}).to_string();
    assert_eq!(
        faults(
            &[
                (all[0].0, fewer.as_bytes()),
                ("model-00001-of-00009.safetensors", &a)
            ],
            ""
        ),
        ""
    );
    assert_eq!(faults(&[("m.gguf.part1of2", b"x")], ""), "missing_shard");
}

#[test]
fn tied_renamed_unused_and_moved_tensors_are_not_reported_missing() {
    let [one, two] = [1, 2].map(|n| format!("model-0000{n}-of-00002.safetensors"));
    for (absent, first, second, expected) in [
        ("encoder.embed_tokens.weight", &["a"][..], &["b"][..], ""),
        ("rotary_emb.inv_freq", &["a"], &["b"], ""),
        ("mtp.fc.weight", &["a"], &["b"], ""),
        ("bert.pooler.dense.weight", &["a"], &["b"], ""),
        ("lm_head.weight", &["a"], &["b"], "missing_tensor"),
        ("model.layers.2.eh_proj.weight", &["a"], &["b"], ""),
        ("model.layers.1.mlp.weight", &["a"], &["b"], "missing_tensor"),
        ("norm.gamma", &["a", "norm.weight"], &["b"], ""),
        ("mlp.weight", &["a"], &["b", "mlp.weight"], ""),
        ("mlp.weight", &["a"], &["b"], "missing_tensor"),
        ("mlp.weight", &["a", "b"], &["b"], "missing_tensor"),
    ] {
        let index = json!({"weight_map": {"a": one, absent: one, "b": two}}).to_string();
        let files = [
            ("model.safetensors.index.json", index.as_bytes()),
            (
                "config.json",
                br#"{"num_hidden_layers": 2, "tie_word_embeddings": false}"#,
            ),
            (&one, &safetensors(first)),
            (&two, &safetensors(second)),
        ];
        assert_eq!(faults(&files, ""), expected, "{absent} {first:?} {second:?}");
    }
}

#[test]
fn index_with_missing_shards_is_not_satisfied_by_another_shard_series() {
    let index = json!({"weight_map": {"a": "model-00001-of-00004.safetensors"}}).to_string();
    let (index, old) = (
        ("model.safetensors.index.json", index.as_bytes()),
        safetensors(&["a"]),
    );
    let shard = ("model-00001-of-00001.safetensors", &old[..]);
    assert_eq!(faults(&[index, shard], ""), "missing_shard");
    assert_eq!(faults(&[index, shard, ("model.safetensors", &old)], ""), "");
}

#[test]
fn lfs_pointer_is_reported_only_if_a_loader_would_open_it() {
    let pointer = format!(
        "version https://git-lfs.github.com/spec/v1\noid sha256:{:064}\nsize 5\n",
        0
    );
    for (fetched, unfetched, expected) in [
        ("model.safetensors", "figures/a.png", ""),
        ("model.safetensors", "training_args.bin", ""),
        ("model.safetensors", "pytorch_model.bin", ""),
        ("model.safetensors", "model.fp16.safetensors", ""),
        ("model.safetensors", "onnx/model.onnx", ""),
        ("model.safetensors", "original/consolidated.00.pth", ""),
        ("m-Q4_K_M.gguf", "m-Q8_0.gguf", ""),
        ("model.safetensors", "tokenizer.json", "lfs_pointer"),
        ("model.safetensors", "vae/model.safetensors", "lfs_pointer"),
        ("pytorch_model.bin", "model.safetensors", "lfs_pointer"),
        ("model.fp16.safetensors", "model.safetensors", "lfs_pointer"),
        ("m-Q4_K_M.gguf", "mmproj-F16.gguf", "lfs_pointer"),
    ] {
        let files = [(fetched, &[0xa5; 5000][..]), (unfetched, pointer.as_bytes())];
        assert_eq!(faults(&files, ""), expected, "{unfetched} beside {fetched}");
    }
}

#[test]
fn pipeline_may_omit_a_text_encoder_only_together_with_its_tokenizer() {
    let class = json!(["transformers", "T"]);
    let pipeline =
        json!({"unet": class, "text_encoder_4": class, "tokenizer_4": class, "safety_checker": class})
            .to_string();
    let files = [
        ("model_index.json", pipeline.as_bytes()),
        ("unet/model.bin", b"x"),
        ("tokenizer_4/vocab.txt", b"x"),
    ];
    let found = [1, 2, 3].map(|count| faults(&files[..count], ""));
    assert_eq!(found, ["missing_file", "", "missing_file"]);
}

#[test]
fn declared_components_need_weights_unless_they_are_excluded() {
    let pipeline =
        json!({"unet": ["diffusers", "UNet"], "tokenizer": ["transformers", "T"], "checker": [null, null]});
    let modules =
        json!([{"path": "2_Dense", "type": "models.Dense"}, {"path": "1_Pooling", "type": "models.Pooling"}]);
    for (document, content, weights) in [
        ("model_index.json", pipeline, "unet/diffusion_pytorch_model.bin"),
        ("modules.json", modules, "2_Dense/model.safetensors"),
        (
            "adapter_config.json",
            json!({"peft_type": "LORA"}),
            "adapter_model.safetensors",
        ),
        (
            "config.json",
            json!({"architectures": ["LlamaForCausalLM"]}),
            "onnx/model.onnx",
        ),
    ] {
        let content = content.to_string();
        let files = [
            (document, content.as_bytes()),
            ("tokenizer/vocab.txt", b"x"),
            ("unet/config.json", b"{}"),
            ("1_Pooling/config.json", b"{}"),
            (weights, b"x"),
        ];
        assert_eq!(faults(&files, ""), "", "{document}");
        assert_eq!(faults(&files[..4], ""), "missing_file", "{document}");
        assert_eq!(faults(&files, "*.safetensors *.bin *.onnx"), "", "{document}");
    }
}

#[test]
fn warning_names_the_unchecked_files_when_a_model_has_over_1024_weight_files() {
    let dir = directory(&[]);
    (0..1025).for_each(|n| fs::write(dir.path().join(format!("{n:04}.pt")), [0; 9]).unwrap());
    assert_warns(&list(&dir, "", "").unwrap(), "files_unchecked", r#""1024.pt""#);
}

#[test]
fn converted_models_excluded_weights_and_stray_part_files_pass_the_completeness_check() {
    let header = json!({"__metadata__": {"format": "mlx"}}).to_string();
    let mlx = [&(header.len() as u64).to_le_bytes(), header.as_bytes()].concat();
    let modules = (
        "modules.json",
        &br#"[{"path": "2_Dense", "type": "models.Dense"}]"#[..],
    );
    let index = (
        "model.safetensors.index.json",
        &br#"{"weight_map": {"a": "model.safetensors"}}"#[..],
    );
    let pipeline = (
        "model_index.json",
        &br#"{"vae": ["diffusers", "Autoencoder"]}"#[..],
    );
    for (files, exclude) in [
        (&[modules, index, ("model.safetensors", &mlx)][..], ""),
        (&[modules, ("onnx/model.onnx", b"x")], ""),
        (&[pipeline, ("vae_decoder/openvino_model.bin", b"x")], ""),
        (
            &[
                pipeline,
                ("vae/config.json", b"{}"),
                ("vae/diffusion_pytorch_model.bin", b"x"),
            ],
            "vae/diffusion*",
        ),
        (&[("m-001-of-001.bin", b"x"), ("m-001-of-002.bin.part", b"x")], ""),
    ] {
        assert_eq!(faults(files, exclude), "", "{}", files[1].0);
    }
}

#[test]
fn an_onnx_graph_needs_all_of_its_external_data() {
    let field = |tag: u8, bytes: &[u8]| [&[tag, bytes.len() as u8], bytes].concat();
    let entry = |key: &str, value: &str| {
        field(
            0x6a,
            &[field(0x0a, key.as_bytes()), field(0x12, value.as_bytes())].concat(),
        )
    };
    let tensor = [
        entry("location", "w.pb"),
        entry("offset", "1000"),
        entry("length", "24"),
        vec![0x70, 1],
    ];
    let graph = [
        vec![0x08, 8],
        field(0x3a, &field(0x2a, &tensor.concat())),
        field(0x42, &[0x10, 17]),
    ]
    .concat();
    for (data, code) in [
        (Some(1024), None),
        (Some(1023), Some("truncated_file")),
        (None, Some("missing_file")),
    ] {
        let files = [("onnx/m.onnx", graph.len() as u64)]
            .into_iter()
            .chain(data.map(|len| ("onnx/w.pb", len)));
        let warnings = check_model(files, |_| Some(graph.clone()));
        assert_eq!(warnings.first().map(|warning| &*warning.code), code);
    }
}

#[test]
fn converted_weights_pass_the_completeness_check_despite_the_originals_shard_index() {
    let index = br#"{"weight_map": {"a": "model-00001-of-00001.safetensors"}}"#;
    for (weights, is_complete) in [
        ("output.safetensors", true),
        ("model-rank-0-part-0.safetensors", true),
        ("value_head.safetensors", false),
    ] {
        let files = [
            ("model.safetensors.index.json", index.len() as u64),
            (weights, 9000),
        ];
        let warnings = mooncake_model_files::check_model(files, |_| Some(index.to_vec()));
        assert_eq!(warnings.is_empty(), is_complete, "{weights}: {warnings:?}");
    }
}

#[test]
fn html_page_saved_as_a_weights_file_is_reported() {
    let dir = directory(&["config.json"]);
    fs::write(
        dir.path().join("m.gguf"),
        "\n<!DOCTYPE html><title>Sign in</title>",
    )
    .unwrap();
    let tree = list(&dir, "", "").unwrap();
    assert_warns(&tree, "web_page", r#""m.gguf""#);
    assert!(tree.warnings.iter().any(mooncake_model_files::is_incomplete));
}

#[test]
fn data_files_and_unknown_formats_pass_but_blank_shards_and_missing_modules_fail() {
    let config = ("config.json", json!({"architectures": ["M"]}).to_string());
    let index = (
        "m.safetensors.index.json",
        json!({"weight_map": {"a": "m-00001-of-00001.safetensors"}}).to_string(),
    );
    let modules = (
        "modules.json",
        json!([{"type": "st.Pooling", "path": "1_Pooling"}]).to_string(),
    );
    let file = |path, content: &str| (path, content.repeat(99));
    let shard = file("m-00001-of-00001.safetensors", "x");
    for (files, is_complete) in [
        (vec![config, file("model.pte", "x")], true),
        (
            vec![shard.clone(), file("data/train-00000-of-00004.parquet", "x")],
            true,
        ),
        (
            vec![
                index.clone(),
                shard.clone(),
                file("m-00001-of-00003.safetensors", "x"),
            ],
            true,
        ),
        (vec![index, file(shard.0, "\0")], false),
        (vec![file("model.safetensors", "\0")], false),
        (vec![file("model.gguf", "\0")], false),
        (vec![file("openvino_model.bin", "\0")], true),
        (vec![modules.clone(), shard.clone()], false),
        (
            vec![modules, shard.clone(), file("1_Pooling/config.json", " ")],
            true,
        ),
        (vec![shard, file("tokenizer.json", "")], false),
    ] {
        let dir = directory(&["README.md"]);
        for (path, content) in &files {
            fs::create_dir_all(dir.path().join(path).parent().unwrap()).unwrap();
            fs::write(dir.path().join(path), content).unwrap();
        }
        let warnings = list(&dir, "", "").unwrap().warnings;
        assert_eq!(
            !warnings.iter().any(mooncake_model_files::is_incomplete),
            is_complete,
            "{warnings:?}"
        );
    }
}

/// Runs `lost_in_update` on two lists of paths. JSON files and projectors have 1 byte, and all other files 100.
fn lost(old: &str, new: &str) -> String {
    let size = |path: &str| {
        if path.contains("json") || path.contains("mmproj") {
            1
        } else {
            100
        }
    };
    let [old, new] = [old, new].map(|paths| Vec::from_iter(paths.split(' ').map(|path| (path, size(path)))));
    mooncake_model_files::lost_in_update(&old, &new).unwrap_or_default()
}

#[test]
fn update_that_loses_loadable_weights_or_their_index_is_reported() {
    let (shard, variant) = ("model-00001-of-00001.safetensors", "only a variant");
    for (old, new, says) in [
        ("model.safetensors", "model.fp16.safetensors", variant),
        ("model.safetensors", "model.fp16.safetensors model.bin", ""),
        (
            "v/model.bin",
            "v/model.fp16.safetensors v/model.onnx v/flax_model.msgpack",
            variant,
        ),
        ("model.fp16.safetensors", "model.fp16.safetensors", ""),
        ("model.onnx", "model_quantized.onnx model.onnx_data", variant),
        (
            "encoder_model.onnx",
            "encoder_model.onnx model_quantized.onnx",
            "",
        ),
        (
            &format!("{shard} model.safetensors.index.json"),
            shard,
            "shards without an index",
        ),
        (shard, shard, ""),
        (
            "model.safetensors",
            "adapter_model.safetensors config.json",
            "only an adapter",
        ),
        ("adapter_model.bin", "adapter_model.safetensors", ""),
        (
            "adapter_model.bin adapter_config.json",
            "a/adapter_model.bin a/adapter_config.json",
            "no adapter",
        ),
        (
            "model.safetensors",
            "model_world_size_2_rank_0.pt config.json",
            "only the shards",
        ),
        (
            "model.safetensors config.json",
            "model.safetensors",
            "no config.json",
        ),
        (
            "model.safetensors config.json",
            "a/model.safetensors a/config.json",
            "no config.json",
        ),
        ("model.safetensors config.json", "m-Q4_0.gguf", ""),
        (
            "m-Q4_0.gguf mmproj-f16.gguf",
            "mmproj-f16.gguf",
            "only weights that accompany",
        ),
        ("m-Q4_0.gguf a.gguf b.gguf", "m-MTP-Q4_0.gguf mmproj-f16.gguf", ""),
        (
            "m-Q4_0.gguf a.gguf b.gguf",
            "m-MTP-Q4_0.gguf",
            "only weights that accompany",
        ),
        ("model.safetensors config.json", "config.json", "no weight file"),
        ("model.safetensors", "model.unknown", ""),
    ] {
        let lost = lost(old, new);
        assert!(
            lost.starts_with(says) && lost.is_empty() == says.is_empty(),
            "{old} -> {new}: {lost}"
        );
    }
}

#[test]
fn weights_that_a_trainer_has_not_gathered_are_reported_as_incomplete() {
    for (name, shape, other_shape, is_whole) in [
        ("model.embed_tokens.weight", "[0]", "[4]", false),
        ("model.embed_tokens.weight", "[4]", "[2, 2]", false),
        ("experts.gate_up_proj", "[0]", "[4]", false),
        ("q_proj.g_idx", "[0]", "[4]", true),
        ("unused_head.weight", "[0]", "[2, 2]", true),
    ] {
        let tensor =
            |shape: &str| format!(r#"{{"dtype": "BF16", "shape": {shape}, "data_offsets": [0, 8]}}"#);
        let header = format!(
            r#"{{"{name}": {}, "other.weight": {}}}"#,
            tensor(shape),
            tensor(other_shape)
        );
        let bytes = [&(header.len() as u64).to_le_bytes(), header.as_bytes(), &[1; 8]].concat();
        let warnings = mooncake_model_files::check_model([("model.safetensors", bytes.len() as u64)], |_| {
            Some(bytes.clone())
        });
        assert_eq!(
            warnings.iter().any(mooncake_model_files::is_incomplete),
            !is_whole,
            "{name}: {warnings:?}"
        );
    }
}
