//! The store's size limit, and what is deleted to make space for a new model.

use super::*;
use mooncake_testbed::{Model, disk::Disk};
use std::os::fd::AsRawFd;

impl Bed {
    /// Distributes the model's files under another name, and returns the job's final status.
    async fn distribute_as(&mut self, model: &str, job: &str, targets: &[usize]) -> Result<Value> {
        self.model.id = model.into();
        self.end_of(&self.request(job, targets[0], targets)?).await
    }

    async fn restart_with(&mut self, node: usize, args: &[&str]) -> Result<()> {
        self.stop_client(node).await?;
        self.cluster.clients[node].args_mut().extend(strings(args));
        self.start_client(node).await
    }
}

#[tokio::test]
async fn quarantine_and_canceled_staging_are_deleted_to_make_space() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let disk = Disk::create(dir.path(), "disk", 32 * MIB)?;
    let options = ClusterOptions {
        client_roots: vec![Some(disk.path().join("store"))],
        ..ClusterOptions::calm()
    };
    let mut bed = Bed::start_with("wrong", &FILES, None, options).await?;
    bed.source.hold_at(2 * MIB);
    bed.cluster.create(&bed.request("wrong", 0, &[0])?).await?;
    bed.wait_bytes("wrong", 0, 0).await?;
    let quarantined = bed.cluster.roots[0].join(".mooncake/quarantine/old");
    fs::write(&quarantined, vec![1; MIB as usize])?;
    disk.fill(MIB)?;

    let refused = bed.distribute_as("right", "while-wanted", &[0]).await?;
    assert!(
        refused["last_error"].to_string().contains("not enough space"),
        "{refused:#}"
    );
    bed.cluster.cancel_at(0, "wrong").await?;
    bed.source.release();
    bed.restart_with(0, &[]).await?;
    bed.distribute("right", &[0]).await?;
    assert!(!quarantined.exists());
    bed.assert_intact(0)
}

#[tokio::test]
async fn eviction_takes_the_least_recently_used_model_that_is_safe_to_take() -> Result<()> {
    let mut bed = Bed::staged(ClusterOptions::calm(), &[0]).await?;
    let protected = ["open", "mapped", "leased", "lost-elsewhere", "only"];
    for model in protected.into_iter().chain(["used-again", "oldest"]) {
        let targets: &[usize] = if model == "only" { &[1] } else { &[0, 1] };
        assert_eq!(
            bed.distribute_as(model, model, targets).await?["status"],
            "completed"
        );
    }
    bed.restart_with(1, &["--max-store-size", "30MiB"]).await?;
    let refused = bed.distribute_as("m", "without-evict", &[1]).await?;
    assert!(
        refused["last_error"].to_string().contains("--max-store-size"),
        "{refused:#}"
    );
    assert!(refused["last_error"].to_string().contains("enable --evict"));

    bed.restart_with(1, &["--evict"]).await?;
    let _open = File::open(bed.directory_of("open", 1).join("config.json"))?;
    let weights = File::open(bed.directory_of("mapped", 1).join("weights.bin"))?;
    // SAFETY: `weights` is open, the kernel chooses an unused address, and the mapping is never accessed.
    let mapping = unsafe {
        libc::mmap(
            std::ptr::null_mut(),
            4096,
            libc::PROT_READ,
            libc::MAP_SHARED,
            weights.as_raw_fd(),
            0,
        )
    };
    assert_ne!(mapping, libc::MAP_FAILED);
    drop(weights);
    let lease = File::open(bed.directory_of("leased", 1))?;
    lease.lock_shared()?;
    fs::remove_dir_all(bed.directory_of("lost-elsewhere", 0))?;
    bed.distribute_as("used-again", "again", &[1]).await?;

    for (model, victim) in [("new-1", "oldest"), ("new-2", "used-again")] {
        assert!(bed.directory_of(victim, 1).exists(), "{victim}");
        assert_eq!(
            bed.distribute_as(model, model, &[1]).await?["status"],
            "completed"
        );
        assert!(!bed.directory_of(victim, 1).exists(), "{victim}");
    }
    let refused = bed.distribute_as("new-3", "new-3", &[1]).await?;
    assert_eq!(refused["status"], "failed");
    let error = refused["last_error"].to_string();
    assert!(
        error.contains("last copies") && !error.contains("--evict"),
        "{error}"
    );
    assert!(protected.iter().all(|model| bed.directory_of(model, 1).exists()));
    Ok(())
}

#[tokio::test]
async fn new_revision_transfers_only_the_files_that_changed() -> Result<()> {
    let files = [("shared.bin", 9 * MIB), ("head.bin", MIB)];
    let mut bed = Bed::start("v1", &files, None).await?;
    bed.distribute("v1", &[0, 1, 2]).await?;
    flip(&bed.model.directory.join("head.bin"), 0)?;
    flip(&bed.directory(2).join("shared.bin"), 0)?;
    bed.model = Model::existing(&bed.model.directory, "v2");
    bed.source.reset_counts();
    let before = fetched_bytes(&bed.cluster, 1).await?;

    bed.distribute("v2", &[0, 1]).await?;
    assert_eq!(bed.source.bytes_served(), MIB);
    assert_eq!(fetched_bytes(&bed.cluster, 1).await? - before, MIB);
    bed.distribute("damaged-donor", &[2]).await?;
    (0..3).try_for_each(|node| bed.assert_intact(node))
}
