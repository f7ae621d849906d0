//! Tests of power loss. At each failpoint, the store's filesystem (ext4 on its own loop device) stops all writes, so
//! that unsynced data is lost. It is then unmounted, mounted again and examined.
//!
//! These tests need root and loop devices. They fail without them, so that the guarantee never goes unchecked silently.

use super::*;
use mooncake_testing::disk::Disk;

/// The size of the disk image: enough for the model and the filesystem's metadata.
const IMAGE_BYTES: u64 = 48 << 20;

/// Shuts down the filesystem, so that no further write reaches its disk.
pub(super) fn shut_down(mount: &Path) {
    mooncake_testing::disk::shut_down(mount).unwrap();
}

/// A loop device and the directory that holds its image. The fields are dropped in this order.
pub(super) struct Bed {
    pub(super) disk: Disk,
    _dir: tempfile::TempDir,
}

impl Bed {
    pub(super) fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let disk = Disk::create(dir.path(), "disk", IMAGE_BYTES).unwrap();
        Self { disk, _dir: dir }
    }

    pub(super) fn root(&self) -> PathBuf {
        self.disk.path().join("store")
    }
}

/// Simulates a power loss at the failpoint `point`. Returns the blocks verified before it, or `None` if the child did
/// not reach the failpoint that many times.
fn lose_power(bed: &Bed, point: &str, broken: Option<&str>) -> Option<BTreeSet<u32>> {
    let mount = bed.disk.path();
    let mut env = vec![(ENV_KILL_AT, point), (ENV_POWER, mount.to_str().unwrap())];
    env.extend(broken.map(|rules| (ENV_BREAK, rules)));
    let outcome = follow(spawn(&bed.root(), &env), |_, _| ());
    bed.disk.power_cycle().unwrap();
    outcome.killed.then_some(outcome.verified)
}

#[test]
fn store_recovers_from_power_loss_at_every_failpoint() {
    let _alone = alone();
    let truth = truth();
    for name in BEGIN_FAILPOINTS
        .iter()
        .chain(FLUSH_FAILPOINTS)
        .chain(PUBLISH_FAILPOINTS)
    {
        for nth in [1, 3] {
            let point = format!("{name}#{nth}");
            let bed = Bed::new();
            let Some(verified) = lose_power(&bed, &point, None) else {
                assert!(nth > 1, "{name} is never passed");
                break;
            };
            check_after(&bed.root(), &truth, &verified).unwrap_or_else(|why| panic!("{point}: {why}"));
            finish(&bed.root(), &truth);
        }
    }
}

#[test]
fn checker_detects_skipped_syncs() {
    let _alone = alone();
    let truth = truth();
    for (rules, point, want) in [
        ("flush::skip_sync", "publish::begin#1", "verified bytes were lost"),
        (
            "flush::skip_sync,publish::skip_sync",
            "publish::after_sync_staging#1",
            "under the final name",
        ),
    ] {
        let bed = Bed::new();
        let verified = lose_power(&bed, point, Some(rules)).unwrap();
        let error = check_after(&bed.root(), &truth, &verified).unwrap_err();
        assert!(error.contains(want), "{rules}: {error}");
    }
}
