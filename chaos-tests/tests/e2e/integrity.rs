//! Damaged, slow and disturbed stores, and what a new version shares with an old one.

use crate::{
    JOB,
    fleet::{Fleet, Version},
    lifecycle::{fetched_bytes, flip},
};
use anyhow::{Context, Result};
use mooncake_testbed::{
    ClusterOptions, Model, cluster::loopback, disk::Disk, process::binary_path, testbed::command,
};
use mooncake_testing::eventually;
use std::{
    fs::{self, File},
    os::{
        fd::AsRawFd,
        unix::fs::{FileExt, MetadataExt, PermissionsExt, chown},
    },
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

const MIB: u64 = 1 << 20;
const WEIGHTS: &str = "weights.bin";

/// C source of a preloaded library that injects read faults. Reads of model files fail while `FAULTS/stale` exists, and
/// share 1 MB/s while `FAULTS/slow` exists. Reads from the disk itself hang while `FAULTS/hang` exists.
const FAULTY_READS: &str = r#"
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <sys/syscall.h>
#include <unistd.h>
static pthread_mutex_t disk = PTHREAD_MUTEX_INITIALIZER;
ssize_t pread64(int fd, void *to, size_t size, off_t at) {
    if (!access(FAULTS "/stale", F_OK)) return errno = ESTALE, -1;
    while (fcntl(fd, F_GETFL) & O_DIRECT && !access(FAULTS "/hang", F_OK)) usleep(10000);
    if (!access(FAULTS "/slow", F_OK)) pthread_mutex_lock(&disk), usleep(size), pthread_mutex_unlock(&disk);
    return syscall(SYS_pread64, fd, to, size, at);
}
"#;

/// Restarts node 0 with [`FAULTY_READS`], and returns its `FAULTS` directory.
async fn with_faulty_reads(fleet: &mut Fleet, flags: &str) -> Result<PathBuf> {
    let dir = fleet.cluster.dir().to_owned();
    let (library, define) = (
        format!("{}/faults.so", dir.display()),
        format!("-DFAULTS={dir:?}"),
    );
    command(
        "cc",
        &["-shared", "-fPIC", &define, "-o", &library, "-xc", "-"],
        FAULTY_READS,
    )?;
    fleet.stop(0).await?;
    fleet.cluster.clients[0].preload(&library);
    fleet.join(0, flags).await.map(|()| dir)
}

/// A fleet whose two nodes have their stores below these directories, if given.
async fn start(roots: [Option<&Path>; 2]) -> Result<Fleet> {
    let mut fleet = Fleet::prepare(ClusterOptions {
        masters: 1,
        clients: 2,
        client_roots: roots.map(|root| root.map(Path::to_owned)).into(),
        ..ClusterOptions::calm()
    })
    .await?;
    fleet.start_masters().await?;
    fleet.join(0, "").await?;
    fleet.join(1, "").await.map(|()| fleet)
}

async fn distribute(fleet: &Fleet, name: &str, files: &[(&str, u64)]) -> Result<Version> {
    let version = Version::create(&fleet.sources, name, files)?;
    fleet
        .ok(&format!("distribute {version} --all --watch"))
        .await
        .map(|_| version)
}

async fn download(fleet: &Fleet, url: &str) -> Result<Vec<u8>> {
    Ok(fleet
        .cluster
        .http
        .get(url)
        .send()
        .await?
        .error_for_status()?
        .bytes()
        .await?
        .into())
}

async fn metric(fleet: &Fleet, node: usize, name: &str) -> Result<u64> {
    fleet
        .cluster
        .client_metric(node, &format!("mooncake_client_{name}"))
        .await
}

/// Changes the byte at `offset` of `file` directly in the disk image, so that the file system does not notice.
fn rot_sector(image: &Path, file: &Path, offset: usize) -> Result<()> {
    let sector = &fs::read(file)?[offset..][..512];
    let image_file = File::options().read(true).write(true).open(image)?;
    let found = fs::read(image)?.chunks(512).position(|other| other == sector);
    Ok(image_file.write_all_at(&[!sector[0]], 512 * found.context("not on the disk")? as u64)?)
}

#[tokio::test]
async fn both_ports_abort_the_response_for_a_corrupt_file_and_trigger_its_repair() -> Result<()> {
    let (mut fleet, hub) = (Fleet::start(&["", ""]).await?, loopback());
    let version = Version::create(&fleet.sources, "m@r1", &[(WEIGHTS, 3 * MIB)])?;
    let (base, nodes) = (
        format!("file://{}", version.directory.display()),
        &fleet.cluster.nodes,
    );
    let request =
        Model::existing(&version.directory, "m").request("job", &base, &nodes[0], &[&nodes[0], &nodes[1]])?;
    fleet.cluster.complete(&request, JOB).await?;
    let (path, truth) = (
        fleet.copy(0, &version).join(WEIGHTS),
        fs::read(version.directory.join(WEIGHTS))?,
    );
    let object = format!(
        "{}/api/v1/object?model_id=m&revision=r1&format=bin&provider=test&key=m/r1/0/chunk-000",
        fleet.cluster.client_endpoints[0]
    );
    let file = format!("http://{hub}/m/resolve/r1/{WEIGHTS}");
    for url in [&object, &file] {
        fleet.stop(0).await?;
        flip(&path, 2 * MIB)?;
        fleet.join(0, &format!("--hub-address={hub}")).await?;
        assert!(download(&fleet, url).await.is_err(), "{url}");
        fleet.wait_copy(0, &version).await?;
        eventually("it is served", async || {
            Ok(download(&fleet, url).await.ok().filter(|bytes| *bytes == truth))
        })
        .await?;
    }
    // Corrupt the file after a successful read, while a response is being sent.
    let response = fleet.cluster.http.get(&file).send().await?;
    flip(&path, 3 * MIB - 1)?;
    assert!(response.bytes().await.map_or(true, |bytes| bytes == truth));
    assert!(download(&fleet, &file).await.map_or(true, |bytes| bytes == truth));
    fleet.wait_copy(0, &version).await
}

#[tokio::test]
async fn one_verification_repairs_many_rotten_shards() -> Result<()> {
    let mut fleet = Fleet::start(&["", ""]).await?;
    let names = Vec::from_iter((0..20).map(|shard| format!("{shard}.bin")));
    let version = distribute(
        &fleet,
        "m@1",
        &Vec::from_iter(names.iter().map(|name| (&**name, MIB))),
    )
    .await?;
    fleet.stop(0).await?;
    for name in names.iter().step_by(3) {
        flip(&fleet.copy(0, &version).join(name), MIB / 2)?;
    }
    fleet.join(0, "").await?;
    let report = fleet.ok("models verify m@1 --watch").await?;
    assert!(report.contains("\nrepair  n0:1\n"), "{report}");
    assert!(fleet.has(0, &version));
    assert_eq!(metric(&fleet, 0, "damaged_files_total").await?, 7);
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn rot_under_the_page_cache_is_found_and_remembered_on_a_full_disk() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let disk = Disk::create(dir.path(), "disk", 32 * MIB)?;
    let mut fleet = start([Some(disk.path()), None]).await?;
    let version = distribute(&fleet, "m@1", &[(WEIGHTS, 3 * MIB)]).await?;
    fleet.stop(1).await?;
    version.remove_source()?;
    rot_sector(
        &dir.path().join("disk.image"),
        &fleet.copy(0, &version).join(WEIGHTS),
        1 << 20,
    )?;
    assert!(fleet.has(0, &version), "memory still has the true bytes");
    let filler = disk.fill(0)?;
    fleet
        .ok(&format!("models verify m@1 --on={}", fleet.cluster.nodes[0]))
        .await?;
    eventually("the rot is found", async || {
        Ok((metric(&fleet, 0, "damaged_files_total").await? == 1).then_some(()))
    })
    .await?;

    fleet.stop(0).await?;
    fs::remove_file(filler)?;
    disk.power_cycle()?;
    fleet.join(0, "").await?;
    assert_eq!(metric(&fleet, 0, "artifacts{state=\"staged\"}").await?, 0);
    fleet.join(1, "").await?;
    fleet.wait_copy(0, &version).await
}

#[tokio::test]
async fn an_unreadable_only_copy_counts_as_damaged() -> Result<()> {
    let mut fleet = Fleet::start(&["", ""]).await?;
    // Only small files are sent with `pread`.
    let version = Version::create(&fleet.sources, "m@1", &[("config.json", 9), (WEIGHTS, MIB)])?;
    fleet
        .ok(&format!("distribute {version} --to=n0:1 --seed=n0:1 --watch"))
        .await?;
    fs::write(with_faulty_reads(&mut fleet, "").await?.join("stale"), "")?;
    let node = &fleet.cluster.nodes[1];
    fleet
        .ok(&format!("distribute {version} --to={node} --seed={node}"))
        .await?;
    eventually("the damage is found", async || {
        Ok((metric(&fleet, 0, "damaged_files_total").await? > 0).then_some(()))
    })
    .await?;
    fleet.wait_copy(1, &version).await
}

#[tokio::test]
async fn a_slow_reread_delays_neither_other_models_nor_the_hub_port_nor_a_size_check() -> Result<()> {
    let (mut fleet, hub) = (Fleet::start(&[""]).await?, loopback());
    let version = distribute(&fleet, "m@1", &[(WEIGHTS, MIB), ("other.bin", MIB)]).await?;
    let faults = with_faulty_reads(
        &mut fleet,
        &format!("--hub-address={hub} --scrub-rate=1KiB --scrub-interval=1s"),
    )
    .await?;
    let path = fleet.copy(0, &version).join(WEIGHTS);
    fs::write(faults.join("hang"), "")?;
    fs::set_permissions(&path, PermissionsExt::from_mode(0o440))?;
    assert!(download(&fleet, &format!("http://{hub}/m/resolve/1/{WEIGHTS}")).await? == fs::read(&path)?);
    fleet.stage("other@1", &[0]).await?;
    fleet.ok("models delete other@1 --all --yes").await?;

    File::create(fleet.copy(0, &version).join("other.bin"))?;
    eventually("the size is noticed", async || {
        Ok((metric(&fleet, 0, "damaged_files_total").await? == 1).then_some(()))
    })
    .await?;
    fs::remove_file(faults.join("hang"))?;
    fleet.wait_copy(0, &version).await
}

/// Imitates a terabyte model under the default limits: each pass over its bytes takes longer than any timeout that
/// applies to it.
#[tokio::test]
#[ignore = "slow"]
async fn a_download_a_resume_a_check_and_a_repair_outlast_their_timeouts() -> Result<()> {
    let mut fleet = Fleet::launch(1, "--no-progress-s=4", &["", ""]).await?;
    let version = Version::create(&fleet.sources, "m@1", &[(WEIGHTS, 11 * MIB)])?;
    fs::write(with_faulty_reads(&mut fleet, "").await?.join("slow"), "")?;
    let job = "--job-id=slow --max-attempts=1 --seed=n0:1 --to=n0:1,n1:1";
    fleet.ok(&format!("distribute {version} {job}")).await?;
    let half = |job: &serde_json::Value| job["placements"][0]["staged_bytes"].as_u64() > Some(6 * MIB);
    eventually("half is read", async || {
        Ok(half(&fleet.json("jobs get slow").await?).then_some(()))
    })
    .await?;
    fleet.cluster.clients[0].kill();
    fleet.join(0, "").await?;
    assert_eq!(
        fleet.cluster.wait_ended("slow", JOB).await?["status"],
        "completed"
    );

    fleet.rot(0, &version).await?;
    fleet.ok("models verify m@1 --job-id=verify").await?;
    assert_eq!(
        fleet.cluster.wait_ended("verify", JOB).await?["status"],
        "completed"
    );
    assert!(fleet.has(0, &version));
    let log = fleet.cluster.masters[0].log();
    let events = ["download authorised", "artifact sealed", "copies authorised"];
    assert_eq!(events.map(|event| log.matches(event).count()), [1, 1, 2], "{log}");
    Ok(())
}

#[tokio::test]
async fn a_seed_reads_a_local_file_once() -> Result<()> {
    let fleet = Fleet::start(&[""]).await?;
    let pid = fleet.cluster.clients[0].pid().context("not running")?;
    distribute(&fleet, "m@1", &[(WEIGHTS, 64 * MIB)]).await?;
    let io = fs::read_to_string(format!("/proc/{pid}/io"))?;
    let read_bytes: u64 = io.split_whitespace().nth(1).context("no rchar")?.parse()?;
    assert!((64 * MIB..66 * MIB).contains(&read_bytes), "{io}");
    Ok(())
}

#[tokio::test]
async fn unchanged_files_are_cloned_and_rot_in_a_shared_extent_is_repaired_in_every_version() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let disk = Disk::create_with_clones(dir.path(), "disk", 320 * MIB)?;
    let mut fleet = start([Some(disk.path()), None]).await?;
    let mut versions = vec![distribute(&fleet, "m@1", &[(WEIGHTS, 32 * MIB), ("config.json", 9)]).await?];
    let free_bytes =
        || anyhow::Ok(rustix::fs::statvfs(disk.path()).map(|stat| stat.f_bfree * stat.f_frsize)?);
    let before = free_bytes()?;
    // After the restart, the node rereads the original file before it trusts it for cloning.
    for revision in [2, 3] {
        let directory = fleet.sources.join(format!("m-{revision}"));
        fs::create_dir(&directory)?;
        fs::hard_link(versions[0].directory.join(WEIGHTS), directory.join(WEIGHTS))?;
        let fetched = fetched_bytes(&fleet.cluster, 0).await? + fetched_bytes(&fleet.cluster, 1).await?;
        versions.push(distribute(&fleet, &format!("m@{revision}"), &[("config.json", 9)]).await?);
        assert!(
            fetched_bytes(&fleet.cluster, 0).await? + fetched_bytes(&fleet.cluster, 1).await? - fetched < MIB
        );
        fleet.stop(0).await?;
        fleet.join(0, "").await?;
    }
    assert!(before < free_bytes()? + 4 * MIB);

    fleet.stop(0).await?;
    rot_sector(
        &dir.path().join("disk.image"),
        &fleet.copy(0, &versions[0]).join(WEIGHTS),
        1 << 20,
    )?;
    disk.power_cycle()?;
    assert!(!versions.iter().any(|version| fleet.has(0, version)));
    fleet.join(0, "").await?;
    // A clone of corrupt data is not published, and reveals that the original file is damaged.
    let directory = fleet.sources.join("m-4");
    fs::create_dir(&directory)?;
    fs::hard_link(versions[0].directory.join(WEIGHTS), directory.join(WEIGHTS))?;
    let newest = distribute(&fleet, "m@4", &[("config.json", 9)]).await?;
    assert!(fleet.has(0, &newest));
    for version in &versions {
        fleet.wait_copy(0, version).await?;
    }
    Ok(())
}

#[tokio::test]
async fn unchanged_blocks_of_a_changed_file_are_cloned_unless_they_have_rotted() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let disk = Disk::create_with_clones(dir.path(), "disk", 320 * MIB)?;
    let mut fleet = start([Some(disk.path()), None]).await?;
    let first = distribute(&fleet, "m@1", &[(WEIGHTS, 32 * MIB)]).await?;
    let free_bytes =
        || anyhow::Ok(rustix::fs::statvfs(disk.path()).map(|stat| stat.f_bfree * stat.f_frsize)?);
    let edit = async |fleet: &Fleet, revision: u8| {
        let (directory, mut bytes) = (
            fleet.sources.join(format!("m-{revision}")),
            fs::read(first.directory.join(WEIGHTS))?,
        );
        bytes[9 << 20] ^= revision;
        // The new file is also longer than the previous version's.
        bytes.resize(bytes.len() + usize::from(revision) * 300_000, revision);
        fs::create_dir(&directory)?;
        fs::write(directory.join(WEIGHTS), bytes)?;
        distribute(fleet, &format!("m@{revision}"), &[("config.json", 9)]).await
    };
    let before = free_bytes()?;
    let second = edit(&fleet, 2).await?;
    assert!(fleet.has(0, &second) && before < free_bytes()? + 4 * MIB);

    fleet.stop(0).await?;
    rot_sector(
        &dir.path().join("disk.image"),
        &fleet.copy(0, &first).join(WEIGHTS),
        1 << 20,
    )?;
    disk.power_cycle()?;
    assert!(!fleet.has(0, &first) && !fleet.has(0, &second));
    fleet.join(0, "").await?;
    assert!(fleet.has(0, &edit(&fleet, 3).await?));
    fleet.wait_copy(0, &first).await?;
    fleet.wait_copy(0, &second).await
}

#[tokio::test]
async fn wait_command_stops_returning_a_rolled_back_version_even_if_the_disk_is_full() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let disk = Disk::create(dir.path(), "disk", 32 * MIB)?;
    let fleet = start([Some(disk.path()), None]).await?;
    let old = fleet.pin("create --all", "m@1", &[0]).await?;
    fleet.pin("update", "m@2", &[0]).await?;
    disk.fill(0)?;
    fleet.ok("pin rollback chat").await?;
    fleet.wait_links(&[0], &old).await?;
    let wait = format!("wait chat --root={} --max-wait=1s", disk.path().display());
    eventually("the newer version is not given out", async || {
        let (code, path, _) = fleet.ctl(&wait).await?;
        Ok((code != 0 || old.is_in(Path::new(path.trim()))).then_some(()))
    })
    .await
}

#[tokio::test]
async fn pin_update_quarantines_a_directory_that_has_replaced_the_pins_symlink() -> Result<()> {
    let mut fleet = Fleet::start(&[""]).await?;
    let old = fleet.pin("create --all", "m@1", &[0]).await?;
    fleet.stop(0).await?;
    let (link, copy) = (fleet.link(0), fleet.copy(0, &old));
    fs::remove_file(&link)?;
    command(
        "cp",
        &["-r", &copy.to_string_lossy(), &link.to_string_lossy()],
        "",
    )?;
    fleet.join(0, "").await?;
    fleet.pin("update", "m@2", &[0]).await?;
    let mut kept = fs::read_dir(fleet.cluster.roots[0].join(".mooncake/quarantine"))?;
    assert!(old.is_in(&kept.next().context("nothing was kept")??.path()));
    Ok(())
}

#[tokio::test]
async fn edit_is_detected_on_a_file_system_with_whole_second_timestamps() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let disk = Disk::create_with_coarse_times(dir.path(), "disk", 32 * MIB)?;
    let mut fleet = start([Some(disk.path()), None]).await?;
    let version = distribute(&fleet, "m@1", &[(WEIGHTS, MIB)]).await?;
    fleet.stop(0).await?;
    // Edit the file within the same second as the commit.
    let file = File::options()
        .write(true)
        .open(fleet.copy(0, &version).join(WEIGHTS))?;
    let committed = UNIX_EPOCH + Duration::from_secs(file.metadata()?.ctime().try_into()?);
    file.write_all_at(b"an edit", 0)?;
    file.set_modified(committed)?;
    drop(file);
    fleet.join(0, "").await?;
    fleet.wait_copy(0, &version).await
}

#[tokio::test]
async fn hub_cache_hard_links_the_file_of_the_current_version_after_update_and_rollback() -> Result<()> {
    let fleet = Fleet::start(&["--hub-cache"]).await?;
    let old = fleet.pin("create --all", "m@1", &[0]).await?;
    let new = fleet.sources.join("m-2");
    fs::create_dir(&new)?;
    fs::hard_link(old.directory.join(WEIGHTS), new.join(WEIGHTS))?;
    let new = Version::create(&fleet.sources, "m@2", &[("new.json", 9)])?;
    let cache = fleet.cluster.roots[0].join(".hub-cache/models--m");
    for (change, version) in [
        (format!("update chat {new}"), &new),
        ("rollback chat".into(), &old),
    ] {
        fleet.ok(&format!("pin {change} --watch")).await?;
        let inode = fleet.copy(0, version).join(WEIGHTS).metadata()?.ino();
        eventually("the blob is that version's file", async || {
            let snapshot = cache
                .join("snapshots")
                .join(fs::read_to_string(cache.join("refs/main"))?);
            Ok((snapshot.join(WEIGHTS).metadata()?.ino() == inode).then_some(()))
        })
        .await?;
    }
    Ok(())
}

#[tokio::test]
async fn model_deletion_removes_all_files_except_those_that_another_user_added() -> Result<()> {
    let mut fleet = Fleet::start(&["", ""]).await?;
    let version = fleet.stage("m@1", &[0]).await?;
    let copy = fleet.copy(0, &version);
    let unprivileged = fleet.client_without("-dac_override,-fowner")?;
    fleet.stop(0).await?;
    fleet.cluster.clients[0].set_program(unprivileged);
    fleet.join(0, "").await?;
    fs::create_dir(copy.join("__pycache__"))?;
    fs::write(copy.join("__pycache__/model.pyc"), "")?;
    chown(copy.join("__pycache__"), Some(65534), Some(65534))?;

    fleet.ok("models delete m@1 --all --yes").await?;
    let left = walkdir::WalkDir::new(&fleet.cluster.roots[0])
        .into_iter()
        .flatten();
    let left = Vec::from_iter(left.map(|entry| entry.file_name().to_owned()));
    assert!(
        left.contains(&"model.pyc".into()) && !left.contains(&WEIGHTS.into()),
        "{left:?}"
    );

    // Another user's files in quarantine do not keep eviction from freeing space either.
    let quarantine = fleet.cluster.roots[0].join(".mooncake/quarantine/left");
    fs::create_dir(&quarantine)?;
    fs::write(quarantine.join("model.pyc"), "")?;
    chown(&quarantine, Some(65534), Some(65534))?;
    fleet.stop(0).await?;
    let size_bytes = fs::metadata(version.directory.join(WEIGHTS))?.len();
    fleet
        .join(0, &format!("--evict --max-store-size={}", size_bytes * 3 / 2))
        .await?;
    fleet.stage("m@1", &[0, 1]).await?;
    fleet.stage("m@2", &[0]).await.map(drop)
}

#[tokio::test]
async fn cached_digest_is_not_reused_after_a_write_through_a_memory_mapping() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (disk, cache) = (
        Disk::create(dir.path(), "disk", 32 * MIB)?,
        dir.path().join("cache"),
    );
    let path = disk.path().join(WEIGHTS);
    let file = File::create_new(&path)?;
    file.set_len(8 * MIB)?;
    let manifest = || {
        let arguments = format!(
            "XDG_CACHE_HOME={} {} manifest create {}",
            cache.display(),
            binary_path("mooncakectl")?.display(),
            path.display()
        );
        command("env", &Vec::from_iter(arguments.split(' ')), "")
    };
    // SAFETY: `file` is open and not empty, and the kernel chooses the address, so the mapping overlaps no other
    // memory.
    let page = unsafe {
        libc::mmap(
            std::ptr::null_mut(),
            1,
            libc::PROT_WRITE,
            libc::MAP_SHARED,
            file.as_raw_fd(),
            0,
        )
    };
    assert_ne!(page, libc::MAP_FAILED);
    // SAFETY: `page` is a writable mapping that stays valid until the `munmap` below, and no reference points into it.
    let write = |byte: u8| unsafe { page.cast::<u8>().write_volatile(byte) };
    write(1);
    eventually("the digest is remembered", async || {
        manifest().map(|_| cache.exists().then_some(()))
    })
    .await?;
    write(2);
    let (found, expected) = (
        manifest()?,
        mooncake_proto::digest::Digest::sha256(&fs::read(&path)?),
    );
    // SAFETY: `page` is the mapping of this length from above, and `write` is not called again.
    unsafe { libc::munmap(page, 1) };
    assert!(found.contains(&expected.to_string()), "{found}");
    Ok(())
}
