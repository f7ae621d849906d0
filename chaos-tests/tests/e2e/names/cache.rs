//! The hub cache, while `huggingface_hub` also writes to it.

use super::*;
use std::os::unix::fs::symlink;

#[tokio::test]
async fn node_completes_a_partial_huggingface_cache_and_never_deletes_the_librarys_blobs() -> Result<()> {
    let hubs = Hubs::start(1, &[""]).await?;
    let (commit, cache) = (hubs.push("main", MODEL), hubs.cache(0));
    let write = |path: String, content: &str| {
        fs::create_dir_all(cache.join(&path).parent().unwrap())?;
        fs::write(cache.join(&path), content).map(|()| cache.join(path))
    };
    let blob = write("blobs/theirs".into(), &commit)?;
    let hidden = [
        write(format!(".no_exist/{commit}/model.safetensors"), "")?,
        write(
            format!("trees/{commit}.json"),
            r#"{"files": {"config.json": {}}}"#,
        )?,
    ];
    let config = cache.join(format!("snapshots/{commit}/config.json"));
    fs::create_dir_all(config.parent().unwrap())?;
    symlink("../../blobs/theirs", &config)?;

    hubs.fleet.ok("distribute hf://Org/m --all --watch").await?;
    let weights = hubs.cached(0, "main", "model.safetensors", &commit).await?;
    assert!(!hidden.iter().any(|path| path.exists()));
    // The node creates the lock directory, which the library cannot create on a read-only mount.
    let locks = cache.with_file_name(".locks/models--Org--m");
    eventually("the locks have a directory", async || {
        Ok(locks.is_dir().then_some(()))
    })
    .await?;

    hubs.fleet
        .ok(&format!("models delete Org/m@{commit} --all --yes"))
        .await?;
    assert!(!weights.is_symlink() && !cache.join("refs/main").exists());
    assert_eq!(config.canonicalize()?, blob.canonicalize()?);
    assert_eq!(fs::read_dir(cache.join("blobs"))?.count(), 1);
    Ok(())
}

#[tokio::test]
async fn deleting_a_revision_from_the_hub_cache_leaves_the_staged_files_intact() -> Result<()> {
    let mut hubs = Hubs::start(1, &[""]).await?;
    let commit = hubs.push("main", MODEL);
    hubs.fleet.ok("pin create chat hf://Org/m --all --watch").await?;
    let weights = hubs.cached(0, "main", "model.safetensors", &commit).await?;
    hubs.download(0, "main", "model.safetensors", &commit).await?;
    let reread = hubs
        .fleet
        .cluster
        .client_metric(0, "mooncake_client_reread_bytes_total");
    assert_eq!(reread.await?, 0, "a link is no reason to read the file");
    // Delete the snapshot as `delete_revisions` does in `huggingface_hub` 0.x.
    fs::remove_file(weights.canonicalize()?)?;
    fs::remove_dir_all(weights.parent().unwrap())?;
    hubs.download(0, "main", "model.safetensors", &commit).await?;
    hubs.cached(0, "main", "model.safetensors", &commit).await?;

    // Imitate an earlier release, which made the cache's whole snapshot directory a link.
    hubs.fleet.cluster.clients[0].kill();
    let (staged, snapshot) = (hubs.fleet.link(0).canonicalize()?, weights.parent().unwrap());
    fs::remove_dir_all(hubs.cache(0))?;
    fs::create_dir_all(snapshot.parent().unwrap())?;
    symlink(&staged, snapshot)?;
    crate::hub::restart(&mut hubs.fleet.cluster, 0).await?;
    assert!(!snapshot.is_symlink() && weights.is_symlink() && staged.join("model.safetensors").is_file());

    hubs.fleet.cluster.clients[0]
        .args_mut()
        .retain(|arg| arg != "--hub-cache");
    crate::hub::restart(&mut hubs.fleet.cluster, 0).await?;
    assert!(!hubs.cache(0).exists());
    Ok(())
}
