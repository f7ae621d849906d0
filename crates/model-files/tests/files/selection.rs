//! Which weights `--weights` and a pull take.

use super::*;

/// The paths that `--weights` keeps, of files with 1 byte each.
fn with_weights(format: &str, paths: &str) -> Result<String, Error> {
    let mut files = Vec::from_iter(paths.split(' '));
    let mut filter = Filter::default().with_weights(Some(format.parse().unwrap()));
    filter.choose_weights(&mut files, |path| (path, 1))?;
    Ok(files.join(" "))
}

#[test]
fn weights_option_keeps_one_format_and_all_other_files() {
    let exports = "config.json model.safetensors pytorch_model.bin pytorch_model.bin.index.json tf_model.h5 rust_model.ot \
        onnx/model.onnx onnx/model.onnx_data openvino/openvino_model.bin coreml/m.mlpackage/weight.bin";
    let quants =
        "README.md m-Q4_K_M.gguf m-Q4_K.gguf m-BF16.gguf F16/m-00001-of-00002.gguf F16/m-00002-of-00002.gguf";
    for (format, paths, expected) in [
        ("auto", exports, "config.json model.safetensors"),
        (
            "PyTorch",
            exports,
            "config.json pytorch_model.bin pytorch_model.bin.index.json",
        ),
        (
            "onnx",
            exports,
            "config.json onnx/model.onnx onnx/model.onnx_data",
        ),
        ("auto", "config.json", "config.json"),
        (
            "auto",
            "model.safetensors onnx/vocoder.onnx original/model.pth original/vae.pth",
            "model.safetensors onnx/vocoder.onnx original/vae.pth",
        ),
        (
            "auto",
            "model.safetensors original/consolidated.00.pth consolidated.safetensors",
            "model.safetensors",
        ),
        (
            "auto",
            "model.safetensors sparse_linear.pt 2_Dense/pytorch_model.bin",
            "model.safetensors sparse_linear.pt 2_Dense/pytorch_model.bin",
        ),
        (
            "auto",
            "pytorch_model.bin adapter_model.safetensors adapter_model.bin",
            "pytorch_model.bin adapter_model.safetensors",
        ),
        ("auto", quants, "README.md m-Q4_K_M.gguf"),
        ("gguf:q4_k", quants, "README.md m-Q4_K.gguf"),
        (
            "gguf:F16",
            quants,
            "README.md F16/m-00001-of-00002.gguf F16/m-00002-of-00002.gguf",
        ),
        (
            "gguf",
            "m-Q8_0.gguf mmproj-F32.gguf mmproj-F16.gguf",
            "m-Q8_0.gguf mmproj-F16.gguf",
        ),
    ] {
        assert_eq!(with_weights(format, paths).unwrap(), expected, "{format}");
    }
    for (format, paths, says) in [
        ("safetensors", quants, "has only gguf"),
        ("gguf:Q5_K_M", quants, "m-Q4_K.gguf"),
        ("auto", "m-Q2_K.gguf m-Q8_0.gguf", "gguf:QUANTIZATION"),
    ] {
        let error = with_weights(format, paths).unwrap_err().to_string();
        assert!(error.contains(says), "{error}");
    }
    for text in ["", "safetensor", "gguf:", "onnx:Q4", "gguf:a/b"] {
        assert!(text.parse::<mooncake_model_files::Weights>().is_err(), "{text}");
    }
}

#[test]
fn duplicate_formats_and_unused_exclusions_are_reported() {
    let dir = directory(&[
        "config.json",
        "model.safetensors",
        "pytorch_model.bin",
        "tf_model.h5",
    ]);
    let details = |exclude| {
        Vec::from_iter(
            list(&dir, "", exclude)
                .unwrap()
                .warnings
                .into_iter()
                .map(|w| w.detail),
        )
        .join(" ")
    };
    assert!(details("").starts_with("2 bytes of 4 bytes are duplicate formats"));
    assert_eq!(details("*.bin *.h5"), "");
    assert!(details("*.bin *.h5 *.onnx").contains("match no file: \"*.onnx\""));
}

#[test]
fn pull_takes_the_small_files_and_one_set_of_weights() {
    let large = [
        "a-00001-of-00002.gguf",
        "a-00002-of-00002.gguf",
        "b.gguf",
        "m.onnx",
        "m.onnx_data",
        "video.mp4",
    ];
    let files = Vec::from_iter(
        [("config.json", 2)]
            .into_iter()
            .chain(large.map(|path| (path, 1 << 30))),
    );
    let pulled = |files: &[(&str, u64)], wanted| {
        let kept = mooncake_model_files::pull_set(files, wanted)
            .into_iter()
            .enumerate();
        Vec::from_iter(kept.filter(|(_, keep)| *keep).map(|(at, _)| at))
    };
    assert_eq!(pulled(&files, "config.json"), [0]);
    assert_eq!(pulled(&files, large[1]), [0, 1, 2]);
    assert_eq!(pulled(&files, "m.onnx"), [0, 4, 5]);
    assert_eq!(pulled(&files, "video.mp4"), [6]);
    let images = Vec::from_iter((0..20).map(|n| format!("{n}.png")));
    let mut many = vec![("tokenizer.json", 100 << 20), ("m.gguf", 1 << 30)];
    many.extend(images.iter().map(|path| (path.as_str(), 10 << 20)));
    assert_eq!(pulled(&many, "m.gguf"), [0, 1, 2, 3]);
    assert_eq!(pulled(&many, "19.png"), Vec::from_iter(4..22));
    assert_eq!(pulled(&[files[0], ("model.bin", 1 << 20)], "config.json"), [0, 1]);
}

#[test]
fn file_is_dropped_only_if_it_duplicates_a_kept_one_or_is_training_state() {
    // A path that starts with `-` is expected to be dropped.
    for (format, layout) in [
        (
            "auto",
            "a-Q4_K_M.gguf b-Q4_K_M.gguf mmproj-a-f16.gguf -mmproj-a-f32.gguf mmproj-b-f16.gguf",
        ),
        (
            "auto",
            "unet/diffusion_pytorch_model.bin -unet/diffusion_pytorch_model.fp16.bin unet/diffusion_pytorch_model.fp16.safetensors",
        ),
        (
            "auto",
            "VAE/v_VAE.safetensors High/v-High-Q4_K_M.gguf -High/v-High-Q8_0.gguf Low/v-Low-Q4_K_M.gguf -Low/v-Low-Q2_K.gguf",
        ),
        (
            "auto",
            "model-00000-of-00001.safetensors model-00001-of-00001.safetensors -original/model.safetensors -metal/model.bin",
        ),
        (
            "auto",
            "model.safetensors -onnx/model.onnx -onnx/model.onnx_data_1 -decoder_model.onnx -64-fp16.tflite -m.Q8_0.gguf",
        ),
        (
            "auto",
            "m.Q4_K_M.gguf -m.Q8_0.gguf.part1of2 -m.Q8_0.gguf.part2of2 -m-Q6_K/m-Q6_K-00001-of-00001.gguf -m-UD-IQ1_S.gguf imatrix.gguf",
        ),
        (
            "auto",
            "llm.pt flow.pt speech_tokenizer.onnx text/model.safetensors",
        ),
        (
            "auto",
            "diffusion_pytorch_model.safetensors umt5-encoder-Q4_K_M.gguf",
        ),
        (
            "auto",
            "m-Q4_K_M.gguf -m-Q8_0.gguf m-f16-projector.gguf m-Q8_0-MTP.gguf",
        ),
        ("auto", "t5-encoder-Q4_K_M.gguf -t5-encoder-Q8_0.gguf"),
        ("auto", "onnx/model.onnx onnx/model_q4.onnx voices/af.bin"),
        (
            "auto",
            "Wan2.1_VAE.pth Wan2.1_T5.safetensors sd_1.5.safetensors -sd_1.5.ckpt sd_1.4.ckpt",
        ),
        ("auto", "open_clip_model.safetensors -open_clip_pytorch_model.bin"),
        (
            "auto",
            "model.fp32-00001-of-00001.safetensors model.safetensors.index.fp32.json pytorch_model.bin \
            -pytorch_model.fp32-00001-of-00001.bin -pytorch_model.bin.index.fp32.json",
        ),
        (
            "auto",
            "model.safetensors training_args.bin -optimizer.pt -scheduler.pt -rng_state_0.pth -global_step5/mp_rank_00_model_states.pt",
        ),
        ("auto", "global_step5/mp_rank_00_model_states.pt optimizer.pt"),
        ("auto", "model.safetensors -pytorch_model_fsdp.bin -optimizer.bin"),
        (
            "auto",
            "model.safetensors -pytorch_model_fsdp_0/__0_0.distcp -optimizer_0/__0_0.distcp",
        ),
        (
            "auto",
            "model.safetensors scaler.pkl scheduler/scheduler_config.json",
        ),
        (
            "onnx",
            "-model.safetensors onnx/model.onnx 2_Dense/model.safetensors -2_Dense/pytorch_model.bin",
        ),
        ("pytorch", "-model.safetensors original/consolidated.00.pth"),
        (
            "gguf:Q8_0",
            "-model.safetensors m-Q8_0.gguf -m-F16.gguf draft-F16.gguf",
        ),
    ] {
        let paths = Vec::from_iter(layout.split(' ').map(|path| path.trim_start_matches('-')));
        let kept = Vec::from_iter(layout.split(' ').filter(|path| !path.starts_with('-')));
        assert_eq!(with_weights(format, &paths.join(" ")).unwrap(), kept.join(" "));
    }
    assert!(with_weights("safetensors", "vae.safetensors m-Q4_K_M.gguf").is_err());
}

#[test]
fn auto_weights_prefer_indexed_safetensors_unless_they_are_far_smaller_than_the_other_format() {
    let dir = directory(&["layers-0.safetensors", "pytorch_model.bin"]);
    let index = r#"{"weight_map": {"a": "layers-0.safetensors"}}"#;
    fs::write(dir.path().join("model.safetensors.index.json"), index).unwrap();
    let list = || {
        walk(
            dir.path(),
            Filter::default().with_weights("auto".parse().ok()),
            |_| true,
        )
        .unwrap()
    };
    assert_warns(
        &list(),
        "weights_dropped",
        r#""pytorch_model.bin (kept model.safetensors.index.json)""#,
    );
    fs::write(dir.path().join("pytorch_model.bin"), [0; 100]).unwrap();
    assert_eq!(list().files.len(), 3);
}

#[test]
fn subset_of_a_commit_is_a_model_only_if_it_has_all_required_files() {
    // A path that starts with `-` is in the commit, but not in the subset.
    for (layout, is_model) in [
        ("config.json -model.safetensors", false),
        ("config.json tokenizer.model LICENSE", false),
        ("config.json model.joblib", true),
        ("config.json model.json", true),
        ("config.json xgb.model", true),
        ("onnx/decoder_model.onnx -onnx/encoder_model.onnx", false),
        (
            "decoder_model_q4.onnx encoder_model.onnx -encoder_model_q4.onnx",
            true,
        ),
        (
            "model_index.json vae/model.safetensors -vae_1_0/model.safetensors",
            true,
        ),
        (
            "config.json model.safetensors -pytorch_model.bin -onnx/model.onnx",
            true,
        ),
        ("mmproj-f16.gguf -m-Q4_K_M.gguf", false),
        ("m-Q4_K_M.gguf -m-Q8_0.gguf -mmproj-f16.gguf", true),
        ("model.onnx -model.onnx_data", false),
        (
            "model.safetensors.index.json layers-0.safetensors -outside.safetensors",
            false,
        ),
        (
            "model.safetensors.index.json layers-0.safetensors outside.safetensors -m.gguf",
            true,
        ),
        (
            "model_index.json unet/model.safetensors -vae/model.safetensors",
            false,
        ),
        (
            "model_index.json unet/model.safetensors -unet/model.bin -single.ckpt",
            true,
        ),
        (
            "model.safetensors old/model.safetensors.index.json -old/model-1-of-1.safetensors",
            true,
        ),
        ("m-00001-of-00002.safetensors -README.md", true),
    ] {
        let file = |path: &'static str| {
            (
                path.trim_start_matches('-'),
                if mooncake_model_files::may_be_weights(path, 1) {
                    1 << 30
                } else {
                    99
                },
            )
        };
        let commit = Vec::from_iter(layout.split(' ').map(file));
        let here = Vec::from_iter(layout.split(' ').filter(|path| !path.starts_with('-')).map(file));
        let missing = mooncake_model_files::missing_part(&here, &commit, &Default::default());
        assert_eq!(missing.is_none(), is_model, "{layout}: {missing:?}");
    }
}

#[test]
fn small_adapter_counts_as_a_model_but_large_auxiliary_files_do_not() {
    let (small, large) = (14 << 20, 4 << 30);
    let lacks = |here: &[(&'static str, u64)], absent: &[(&'static str, u64)]| {
        let commit = [here, absent].concat();
        mooncake_model_files::missing_part(here, &commit, &Default::default()).is_some()
    };
    let adapter = [("adapter_config.json", 99), ("adapter_model.safetensors", small)];
    assert!(!lacks(&adapter, &[("merged.gguf", large)]));
    for state in [
        "optimizer.pt",
        "checkpoint-5/optimizer.pt",
        "checkpoint-5/model.safetensors",
    ] {
        assert!(
            lacks(&[(state, large)], &[("model.safetensors", large)]),
            "{state}"
        );
    }
    for head in ["colbert_linear.pt", "audio_tokenizer/model.safetensors"] {
        assert!(
            lacks(&[(head, large / 20)], &[("model.safetensors", large)]),
            "{head}"
        );
    }
    assert!(
        mooncake_model_files::missing_part(&[("mmproj-f16.gguf", large)], &[], &Default::default()).is_some()
    );
}

#[test]
fn onnx_data_is_kept_and_so_is_training_state_next_to_stub_weights() {
    for format in ["auto", "onnx"] {
        assert_eq!(
            with_weights(format, "tts.onnx tts.bin").unwrap(),
            "tts.onnx tts.bin"
        );
    }
    for (weights_bytes, kept) in [(1_000, 2), (200_000, 1)] {
        let mut files = vec![
            ("pytorch_model.bin", weights_bytes),
            ("global_step9/zero_pp_rank_0_optim_states.pt", 1_200_000),
        ];
        let mut filter = Filter::default().with_weights(Some("auto".parse().unwrap()));
        filter.choose_weights(&mut files, |file| *file).unwrap();
        assert_eq!(files.len(), kept);
    }
}
