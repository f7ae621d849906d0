//! Tests with directories, model files and manifests in the forms that users have.

use crate::*;
use std::fs;

fn last_manifest(fake: &Fake) -> mooncake_proto::manifest::Manifest {
    validate(creates(fake).pop().unwrap(), ValidateOptions::default())
        .unwrap()
        .manifest
}

#[tokio::test]
async fn git_directory_is_skipped_unless_keep_metadata_is_given() {
    let dir = directory();
    fs::create_dir(at(&dir, "m/.git")).unwrap();
    fs::write(at(&dir, "m/.git/HEAD"), "1").unwrap();
    for revision in ["", "--revision v1"] {
        let command = format!("distribute {} --all {revision}", at(&dir, "m"));
        let fake = Fake::start(friendly).await;
        exits(&run(&fake, &command).await, 0, &[".git", "--keep-metadata"]);
        let without = last_manifest(&fake);
        exits(&run(&fake, &format!("{command} --keep-metadata")).await, 0, &[]);
        let with = last_manifest(&fake);
        assert_eq!((without.files.len(), with.files.len()), (3, 4));
    }
}

#[tokio::test]
async fn filters_apply_to_directories_and_manifests() {
    let (fake, dir) = (Fake::start(friendly).await, directory());
    let (model, manifest) = (at(&dir, "m"), at(&dir, "manifest"));
    fs::write(at(&dir, "m/w-00001-of-00002.bin"), "w").unwrap();
    let missing = ["w-00002-of-00002.bin"];
    exits(
        &run(&fake, &format!("manifest create {model} -o {manifest}")).await,
        0,
        &missing,
    );
    for input in [model, manifest] {
        let command = format!("distribute {input} --all");
        exits(
            &run(&fake, &format!("{command} --include *.* --exclude a.*")).await,
            0,
            &missing,
        );
        let paths: Vec<_> = last_manifest(&fake).files.into_iter().map(|f| f.path).collect();
        assert_eq!(paths, ["sub/.b", "w-00001-of-00002.bin"]);
        exits(
            &run(&fake, &format!("{command} --include *.gguf")).await,
            2,
            &["select no file"],
        );
    }
}

#[tokio::test]
async fn mistakes_in_a_manifest_name_the_field() {
    let (fake, dir) = (Fake::start(friendly).await, directory());
    let file = at(&dir, "manifest.txt");
    for (text, code, says) in [
        (
            "\u{feff}{\"files\": [{\"cheksum\": 1}]}",
            0,
            "`files.0.cheksum`. Did you mean `checksum`?",
        ),
        (r#"{"manifest": {"a\n\u001b": 1}}"#, 0, r"`manifest.a\n\u{1b}`"),
        (
            r#"{"files": [{"size_bytes": "5"}]}"#,
            2,
            "files[0].size_bytes: invalid type",
        ),
        ("files:\n- path: a", 2, "as a JSON manifest"),
    ] {
        fs::write(&file, text).unwrap();
        exits(
            &run(&fake, &format!("distribute {file} --all")).await,
            code,
            &[says],
        );
    }
}

#[tokio::test]
async fn distribute_handles_a_2_gib_file_within_64_mib_of_memory() {
    let (fake, dir) = (Fake::start(friendly).await, directory());
    for (name, code) in [("big.gguf", 0), ("big.json", 2)] {
        fs::File::create(at(&dir, name))
            .unwrap()
            .set_len(2 << 30)
            .unwrap();
        // The limit covers the heap and thread stacks, and leaves 36 MiB of 100 for code.
        let output = tokio::process::Command::new("prlimit")
            .args([&format!("--data={}", 64 << 20), env!("CARGO_BIN_EXE_mooncakectl")])
            .args(["--endpoint", &fake.url, "distribute", &at(&dir, name), "--all"])
            .env("RAYON_NUM_THREADS", "2")
            .output()
            .await
            .unwrap();
        exits(
            &output,
            code,
            if code == 0 {
                &[]
            } else {
                &["larger than the limit"]
            },
        );
    }
    let manifest = last_manifest(&fake);
    assert_eq!(
        (&*manifest.model.model_id, &*manifest.model.format),
        ("big", "gguf")
    );
    assert_eq!(
        (&*manifest.files[0].path, manifest.total_size_bytes),
        ("big.gguf", 2 << 30)
    );
}
