use super::*;

/// Returns the profile of a small model, after replacing the values at these JSON pointers into `{FILE: CONTENT}`. Null
/// removes a file, and a colon in a file's name stands for a slash.
fn profile(changes: &[(&str, Value)]) -> Result<Profile, String> {
    let mut files = json!({
        "w": {"a": {"dtype": "BF16", "shape": [2, 2], "data_offsets": [0, 8]}},
        "config.json": {"transformers_version": "4.1", "rope_theta": 100, "rope_scaling": null, "eps": 0.5, "use_cache": true},
        "tokenizer.json": {"padding": null, "normalizer": {"type": "NFKC"}, "model": {"vocab": {"a": 0, "b": 1}, "merges": ["a b"]}},
        "generation_config.json": {"eos_token_id": 1},
        "model.safetensors.index.json": null,
        "tokenizer_config.json": {"chat_template": "t"},
        "modules.json": [{"path": ""}, {"path": "1_Pooling"}, {"path": "2_Dense"}],
        "1_Pooling:config.json": {"pooling_mode": "mean"},
        "2_Dense:pytorch_model.bin": "head",
        "eval:results.json": {"loss": 2},
        "preprocessor_config.json": {"size": {"height": 224}, "image_processor_type": "Slow"},
        "hf_quant_config.json": null,
    });
    for (pointer, value) in changes {
        *files.pointer_mut(pointer).unwrap() = value.clone();
    }
    let dir = tempfile::tempdir().unwrap();
    for (name, content) in files
        .as_object()
        .unwrap()
        .iter()
        .filter(|(_, content)| !content.is_null())
    {
        let text = content.to_string().into_bytes();
        let (name, bytes) = match &**name {
            "w" => (
                "model.safetensors",
                [&(text.len() as u64).to_le_bytes()[..], &text, &[1; 8]].concat(),
            ),
            name => (name, text),
        };
        let path = dir.path().join(name.replace(':', "/"));
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, bytes).unwrap();
    }
    Profile::read_now(dir.path())
}

fn compare(changes: &[(&str, Value)]) -> Result<(), String> {
    profile(changes)?.replace(&profile(&[])?, &[])
}

#[test]
fn same_model_saved_differently_by_a_trainer_needs_no_restart() {
    let rope = json!({"rope_theta": 100.0, "rope_type": "default"});
    let config = json!({"transformers_version": "5.2", "rope_parameters": rope, "eps": 0.5, "head_dim": 2, "use_cache": false});
    let steps =
        json!([{"type": "NFKC"}, {"type": "Prepend", "prepend": "▁"}, {"type": "Replace", "content": "▁"}]);
    let resaved = [
        (
            "/tokenizer.json/normalizer",
            json!({"type": "Sequence", "normalizers": steps}),
        ),
        ("/config.json", config),
        ("/w/a/dtype", json!("F16")),
        ("/generation_config.json/eos_token_id", json!([1])),
        ("/tokenizer.json/padding", json!({})),
        ("/tokenizer.json/model/merges", json!([["a", "b"]])),
    ];
    assert_eq!(compare(&resaved), Ok(()));
}

#[test]
fn change_of_tensors_config_or_tokenizer_needs_a_restart() {
    let tensor = json!({"b": {"dtype": "BF16", "shape": [2, 2], "data_offsets": [0, 8]}});
    let scaled = json!({"transformers_version": "5.2", "rope_theta": 100, "eps": 0.5, "rope_parameters": {"factor": 4}});
    for (pointer, value, expected) in [
        ("/w", tensor, "tensor a was BF16 [2, 2], and is absent"),
        ("/w/a/shape", json!([4, 1]), "is BF16 [4, 1]"),
        ("/w/a/dtype", json!("I16"), "is I16"),
        ("/w/a/data_offsets", json!([0, 80]), "incomplete"),
        ("/config.json/eps", json!(0.1), "eps in config.json was 0.5"),
        ("/config.json/eps", Value::Null, "and is absent"),
        (
            "/config.json",
            json!({"transformers_version": "5.2", "eps": 0.5}),
            "rope_theta",
        ),
        (
            "/generation_config.json/eos_token_id",
            json!([1, 0]),
            "end tokens",
        ),
        (
            "/model.safetensors.index.json",
            json!({"weight_map": {"a": "model-00001-of-00001.safetensors"}}),
            "model-00001",
        ),
        ("/config.json", scaled, "rope_parameters.factor"),
        ("/tokenizer.json/model/vocab/b", json!(2), "tokenizer.json"),
        (
            "/tokenizer.json/normalizer/type",
            json!("Lowercase"),
            "the normalizer",
        ),
        ("/tokenizer.json/normalizer", Value::Null, "the normalizer"),
        (
            "/tokenizer_config.json/chat_template",
            json!("u"),
            "chat template",
        ),
    ] {
        let why = compare(&[(pointer, value)]).unwrap_err();
        assert!(why.contains(expected), "{pointer}: {why}");
    }
}

#[test]
fn dropping_a_draft_head_needs_a_restart_only_if_the_engine_uses_it() {
    let tensor = |start: u64| json!({"dtype": "BF16", "shape": [2], "data_offsets": [start, 8]});
    let ends = || ("/generation_config.json/eos_token_id", json!([1, 2]));
    let config = |config| ("/config.json", config);
    let old = [
        ends(),
        config(json!({"bos_token_id": 0, "eos_token_id": [1, 2]})),
        ("/w", json!({"a": tensor(0), "mtp.a": tensor(4)})),
    ];
    let (old, mut new) = (
        profile(&old).unwrap(),
        profile(&[ends(), config(json!({"eos_token_id": 2})), ("/w/a", tensor(0))]).unwrap(),
    );
    assert_eq!(new.replace(&old, &[Check::DraftHead]), Ok(()));
    assert!(new.replace(&old, &[]).unwrap_err().contains("mtp.a"));
}

#[test]
fn omitting_a_tied_lm_head_needs_no_restart_and_infinity_parses_in_json() {
    let tied = || ("/config.json", json!({"tie_word_embeddings": true}));
    let tensor = |start: u64| json!({"dtype": "BF16", "shape": [2], "data_offsets": [start, 8]});
    let mut both = profile(&[
        tied(),
        ("/w", json!({"a": tensor(0), "lm_head.weight": tensor(4)})),
    ])
    .unwrap();
    assert_eq!(
        both.replace(&profile(&[tied(), ("/w/a", tensor(0))]).unwrap(), &[]),
        Ok(())
    );
    assert_eq!(
        parse(br#"["\"NaN", -Infinity]"#),
        json!(["\"NaN", {"__float__": "-Infinity"}])
    );
}

#[test]
fn version_without_a_tokenizer_does_not_hide_a_tokenizer_change_in_the_next() {
    let mut bare = profile(&[("/tokenizer.json", Value::Null)]).unwrap();
    assert_eq!(bare.replace(&profile(&[]).unwrap(), &[]), Ok(()));
    let mut next = profile(&[("/tokenizer.json/model/vocab/b", json!(2))]).unwrap();
    assert!(next.replace(&bare, &[Check::Config]).is_err());
    assert_eq!(next.replace(&bare, &[Check::Tokenizer]), Ok(()));
}

#[test]
fn config_rearranged_by_transformers_5_needs_no_restart_unless_a_value_changes() {
    let written = |release: &str, config: &str| {
        let mut config = parse(config.as_bytes());
        config["transformers_version"] = release.into();
        profile(&[("/config.json", config)]).unwrap()
    };
    // The last column has edits of the new file that change its meaning.
    for (old, new, edits) in [
        (
            r#"{"sliding_window": 8, "use_sliding_window": false}"#,
            r#"{"sliding_window": null, "use_sliding_window": false}"#,
            &[("false", "true")][..],
        ),
        (
            r#"{"rope_theta": 7, "rope_local_base_freq": 6, "rope_scaling": {"factor": 8}}"#,
            r#"{"rope_parameters": {"full_attention": {"rope_theta": 7, "factor": 8}, "sliding_attention": {"rope_theta": 6}}}"#,
            &[("6", "9"), ("7", "9"), ("8", "9")],
        ),
        (
            r#"{"rope_scaling": {"type": "mrope", "mrope_section": [8]}, "vision_config": {"model_type": "vl"}}"#,
            r#"{"text_config": {"rope_parameters": {"rope_type": "default", "mrope_section": [8]}},
                "vision_config": {"model_type": "vl_vision", "rope_parameters": {"rope_type": "axial"}}}"#,
            &[("8", "9"), ("default", "yarn")],
        ),
    ] {
        let compare = |new: &str| written("5", new).replace(&written("4", old), &[]);
        assert_eq!(compare(new), Ok(()));
        for (from, to) in edits {
            assert!(compare(&new.replace(from, to)).is_err(), "{from} in {new}");
        }
    }
}

#[test]
fn added_eos_token_id_needs_a_restart_unless_it_is_the_tokenizers_eos_token() {
    let ending = |id: u64| {
        let changes = [
            (
                "/tokenizer.json",
                json!({"added_tokens": [{"id": 2, "content": "end"}]}),
            ),
            ("/tokenizer_config.json", json!({"eos_token": "end"})),
            ("/config.json", json!({"text_config": {"eos_token_id": id}})),
            ("/generation_config.json/eos_token_id", json!([id, 0])),
        ];
        profile(&changes).unwrap()
    };
    assert_eq!(ending(2).replace(&ending(0), &[]), Ok(()));
    assert!(ending(3).replace(&ending(0), &[]).is_err());
}

#[test]
fn change_to_a_file_read_only_at_engine_startup_needs_a_restart_unless_cosmetic() {
    let loaded = profile(&[]).unwrap();
    for (pointer, value, expected) in [
        (
            "/1_Pooling:config.json/pooling_mode",
            json!("cls"),
            "1_Pooling/config.json has changed",
        ),
        (
            "/2_Dense:pytorch_model.bin",
            json!("trained"),
            "2_Dense/pytorch_model.bin has changed",
        ),
        (
            "/modules.json/0",
            json!({"path": "", "type": "Other"}),
            "modules.json has changed",
        ),
        ("/modules.json", Value::Null, "has changed"),
        (
            "/generation_config.json",
            json!({"top_k": 1}),
            "top_k in generation_config.json was absent, and is 1.",
        ),
        (
            "/preprocessor_config.json/size/height",
            json!(448),
            "size/height in preprocessor_config.json was 224",
        ),
    ] {
        let mut new = profile(&[(pointer, value)]).unwrap();
        let why = new.replace(&loaded, &[]).unwrap_err();
        assert!(why.contains(expected), "{pointer}: {why}");
        for check in [Check::Config, Check::StartupFiles] {
            assert_eq!(new.replace(&loaded, &[check]), Ok(()), "{pointer}");
        }
    }
    let resaved = [
        ("/eval:results.json/loss", json!(1)),
        (
            "/generation_config.json",
            json!({"temperature": 1, "do_sample": true, "transformers_version": "5.2"}),
        ),
        (
            "/preprocessor_config.json",
            json!({"size": {"height": 224.0}, "image_processor_type": "Fast", "do_pad": null}),
        ),
    ];
    assert_eq!(compare(&resaved), Ok(()));
}

#[test]
fn only_a_version_without_a_tokenizer_inherits_sampling_defaults() {
    let sampling = || ("/generation_config.json", json!({"temperature": 0.6}));
    let (loaded, none) = (profile(&[sampling()]).unwrap(), || {
        ("/generation_config.json", Value::Null)
    });
    assert!(profile(&[none()]).unwrap().replace(&loaded, &[]).is_err());
    let mut bare = profile(&[none(), ("/tokenizer.json", Value::Null)]).unwrap();
    assert_eq!(bare.replace(&loaded, &[]), Ok(()));
    assert_eq!(profile(&[sampling()]).unwrap().replace(&bare, &[]), Ok(()));
}

#[test]
fn quantized_and_hybrid_models_are_not_reloaded_unless_the_check_is_ignored() {
    let (quantized, hybrid) = (Some(Check::Quantized), Some(Check::Hybrid));
    for (config, obstacle) in [
        (json!({"quantization_config": {"quant_method": "fp8"}}), quantized),
        (
            json!({"text_config": {"quantization_config": {"bits": 4}}}),
            quantized,
        ),
        (json!({"quantization_config": null}), None),
        (
            json!({"hybrid_override_pattern": "M-M*-", "ssm_state_size": 16}),
            hybrid,
        ),
        (json!({"mamba_d_state": 16}), hybrid),
        (json!({"linear_attn_config": {"head_dim": 128}}), hybrid),
        (
            json!({"text_config": {"layer_types": ["linear_attention", "full_attention"]}}),
            hybrid,
        ),
        (
            json!({"text_config": {"mamba_d_state": 16}, "layer_types": ["full_attention"]}),
            hybrid,
        ),
        (json!({"attn_type_list": [0, 1]}), hybrid),
        (json!({"attn_type_list": [1, 1]}), None),
        (json!({"mamba_d_state": 16, "layer_types": ["attention"]}), None),
        (
            json!({"layer_types": ["sliding_attention"], "rope_scaling": {"type": "linear"}, "conv_kernel": [3]}),
            None,
        ),
    ] {
        let model = profile(&[("/config.json", config.clone())]).unwrap();
        assert_eq!(model.obstacle(&[]).is_some(), obstacle.is_some(), "{config}");
        assert_eq!(model.obstacle(obstacle.as_slice()), None, "{config}");
    }
    let why = profile(&[("/hf_quant_config.json", json!({}))])
        .unwrap()
        .obstacle(&[]);
    assert!(why.unwrap().contains("as hf_quant_config.json says"));
}
