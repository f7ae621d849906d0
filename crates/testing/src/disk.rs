//! Disks for failure tests: a filesystem on its own loop device, which can lose power, hang or fill up.
//!
//! This needs root, `mount` and `mkfs.ext4`. After [`shut_down`], no unsynced data reaches the image. It does not
//! simulate torn sectors, or a device that falsely reports its cache as flushed.

use crate::system::command;
use anyhow::{Context, Result, ensure};
use std::{
    fs::{self, File},
    io::Write,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

/// `_IOR('X', 125, u32)` of Linux's `ext4.h`.
const FS_IOC_SHUTDOWN: rustix::ioctl::Opcode = rustix::ioctl::opcode::read::<u32>(b'X', 125);
/// The shutdown flag that also discards the unwritten part of the filesystem's journal.
const NO_LOG_FLUSH: u32 = 2;
/// The root of the cgroup v1 block controller. Its limits also apply to the kernel's write-back threads.
const BLKIO: &str = "/sys/fs/cgroup/blkio";
const LOOP_MAJOR: u32 = 7;

/// Simulates a power loss: no further write reaches this filesystem's disk, and all unsynced data is lost.
pub fn shut_down(mount: &Path) -> Result<()> {
    let directory = File::open(mount)?;
    // SAFETY: `FS_IOC_SHUTDOWN` takes a pointer to a `u32`, which it only reads. `request` owns that `u32`, and
    // `directory` keeps the descriptor open, for the whole call.
    unsafe {
        let request = rustix::ioctl::Setter::<FS_IOC_SHUTDOWN, u32>::new(NO_LOG_FLUSH);
        rustix::ioctl::ioctl(&directory, request)
            .with_context(|| format!("cannot shut the filesystem at {} down", mount.display()))
    }
}

/// Unfreezes the filesystem at `mount`. Does nothing if it is not frozen.
pub fn thaw(mount: &Path) {
    let _ = command("fsfreeze", &["--unfreeze", &mount.to_string_lossy()], "");
}

/// The `MAJOR:MINOR` of the loop device under `mount`.
fn loop_device(mount: &Path) -> Result<String> {
    let device = fs::metadata(mount)?.dev();
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    ensure!(major == LOOP_MAJOR, "{} is not on a loop device", mount.display());
    Ok(format!("{major}:{minor}"))
}

/// Limits the reads and the writes of the loop device under `mount`, each to `bytes_per_s`. Zero removes the limits.
fn limit_rate(mount: &Path, bytes_per_s: u64) -> Result<()> {
    let rule = format!("{} {bytes_per_s}", loop_device(mount)?);
    for direction in ["read", "write"] {
        let path = format!("{BLKIO}/blkio.throttle.{direction}_bps_device");
        fs::write(&path, &rule).with_context(|| format!("cannot write to {path}"))?;
    }
    Ok(())
}

/// Removes the disk's rate limits. Call this before unmounting, because they would otherwise slow the device's next
/// user.
pub fn unthrottle(mount: &Path) {
    let rules = fs::read_to_string(format!("{BLKIO}/blkio.throttle.read_bps_device")).unwrap_or_default();
    if !rules.is_empty()
        && loop_device(mount).is_ok_and(|device| rules.split_whitespace().any(|word| word == device))
    {
        let _ = limit_rate(mount, 0);
    }
}

struct Frozen(PathBuf);

impl Drop for Frozen {
    fn drop(&mut self) {
        thaw(&self.0);
    }
}

/// A filesystem on its own loop device, which is unmounted on drop.
#[derive(Debug)]
pub struct Disk {
    image: PathBuf,
    mount: PathBuf,
}

impl Disk {
    /// Makes `<dir>/<name>.image` and mounts it at `<dir>/<name>`.
    pub fn create(dir: &Path, name: &str, size_bytes: u64) -> Result<Self> {
        // Reserve no blocks for root. The processes under test run as root, and must see a full disk as full.
        Self::format(dir, name, size_bytes, "mkfs.ext4", &["-q", "-F", "-m", "0"])
    }

    /// [`Self::create`] with small inodes, whose times are whole seconds.
    pub fn create_with_coarse_times(dir: &Path, name: &str, size_bytes: u64) -> Result<Self> {
        Self::format(dir, name, size_bytes, "mkfs.ext4", &["-q", "-F", "-I", "128"])
    }

    /// [`Self::create`] with XFS, which can clone files and needs 300 MiB.
    pub fn create_with_clones(dir: &Path, name: &str, size_bytes: u64) -> Result<Self> {
        Self::format(dir, name, size_bytes, "mkfs.xfs", &["-q", "-m", "reflink=1"])
    }

    /// [`Self::create`] with reads and writes each limited to `bytes_per_s`, whether they are buffered or direct.
    pub fn create_throttled(dir: &Path, name: &str, size_bytes: u64, bytes_per_s: u64) -> Result<Self> {
        ensure!(
            fs::read_to_string("/proc/self/cgroup")?
                .lines()
                .any(|line| line.ends_with(":blkio:/")),
            "throttling a disk needs the cgroup v1 blkio controller, with this process in its root group"
        );
        // Lazy initialization would use up part of the rate.
        let options = [
            "-q",
            "-F",
            "-m0",
            "-b4096",
            "-Elazy_itable_init=0,lazy_journal_init=0",
        ];
        let disk = Self::format(dir, name, size_bytes, "mkfs.ext4", &options)?;
        fs::remove_dir(disk.mount.join("lost+found"))?;
        // Use direct I/O for the loop device. Otherwise the page cache would hold everything a second time, as part of
        // the image.
        let device = fs::canonicalize(format!("/sys/dev/block/{}", loop_device(&disk.mount)?))?;
        let device = Path::new("/dev").join(device.file_name().context("the loop device has no name")?);
        command("losetup", &["--direct-io=on", &device.to_string_lossy()], "")?;
        limit_rate(&disk.mount, bytes_per_s)?;
        Ok(disk)
    }

    fn format(dir: &Path, name: &str, size_bytes: u64, mkfs: &str, options: &[&str]) -> Result<Self> {
        let disk = Self {
            image: dir.join(format!("{name}.image")),
            mount: dir.join(name),
        };
        File::create(&disk.image)?.set_len(size_bytes)?;
        let image = disk.image.display().to_string();
        command(mkfs, &[options, &[&image]].concat(), "")?;
        disk.mount()?;
        Ok(disk)
    }

    /// The disk's mount point.
    pub fn path(&self) -> &Path {
        &self.mount
    }

    fn mount(&self) -> Result<()> {
        fs::create_dir_all(&self.mount)?;
        let (image, mount) = (self.image.display().to_string(), self.mount.display().to_string());
        command("mount", &["-o", "loop", &image, &mount], "")?;
        Ok(())
    }

    /// Simulates a power loss with [`shut_down`]. Processes that use the disk get I/O errors from then on.
    pub fn lose_power(&self) -> Result<()> {
        shut_down(&self.mount)
    }

    /// Makes every write block until the returned guard is dropped. A blocked process cannot even be killed.
    pub fn freeze(&self) -> Result<Box<dyn Send>> {
        command("fsfreeze", &["--freeze", &self.mount.to_string_lossy()], "")?;
        Ok(Box::new(Frozen(self.mount.clone())))
    }

    /// Unmounts and mounts it, as a restart of the machine does. No process may use it.
    pub fn power_cycle(&self) -> Result<()> {
        let unmount = || command("umount", &[&self.mount.display().to_string()], "");
        // Retry, because a checker may still be hashing a file on the disk.
        let mut retries = 0..100;
        while let Err(error) = unmount() {
            retries.next().ok_or(error)?;
            std::thread::sleep(std::time::Duration::from_millis(50));
        }
        // A mount namespace created since the mount keeps the old filesystem alive, and `mount` would reuse that.
        // Removing the mount point unmounts it in every namespace.
        fs::remove_dir_all(&self.mount)?;
        self.mount()
    }

    /// Creates a file that takes all free space except about `leave_bytes`. Removing that file frees the space again.
    pub fn fill(&self, leave_bytes: u64) -> Result<PathBuf> {
        let path = self.mount.join(".filled-by-the-testbed");
        let mut file = File::options().create(true).append(true).open(&path)?;
        let stat = rustix::fs::statvfs(&self.mount)?;
        let take = (stat.f_bavail * stat.f_frsize).saturating_sub(leave_bytes);
        let preallocate = rustix::fs::FallocateFlags::empty();
        let had = file.metadata()?.len();
        if take > 0 && rustix::fs::fallocate(&file, preallocate, had, take).is_err() && leave_bytes == 0 {
            // `fallocate` can fail because the filesystem's metadata needs space too, so write until the disk is full.
            let block = vec![0; 64 << 10];
            while file.write_all(&block).is_ok() {}
        }
        Ok(path)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        unthrottle(&self.mount);
        let mount = self.mount.display().to_string();
        if command("umount", &[&mount], "").is_err() {
            // The filesystem is still in use, so unmount it lazily.
            let _ = command("umount", &["-l", &mount], "");
        }
    }
}
