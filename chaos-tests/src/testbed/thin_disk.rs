//! Disks far larger than the machine's: XFS on a FUSE image that stores no page of zeros.

use super::command;
use anyhow::{Context, Result};
use std::{
    fs::{self, File},
    path::Path,
};

/// Mounts a new disk at `path`, which must be in a run's directory so that it is removed with the run.
pub fn mount(path: &Path, size_bytes: u64) -> Result<()> {
    let [server, pages, image] =
        ["server", "pages", "image"].map(|name| format!("{}.{name}", path.display()));
    let compile = ["-O2", "-Wall", "-Werror", "-xc", "-", "-lfuse3", "-o", &server];
    command("cc", &compile, include_str!("thin_disk.c"))
        .context("thin disks need a C compiler and libfuse3-dev")?;
    fs::create_dir_all(path)?;
    File::create(&pages)?.set_len(size_bytes.next_multiple_of(1 << 20))?;
    File::create(&image)?;
    // The server exits when the image is unmounted.
    command(
        "env",
        &[&format!("THIN_PAGES={pages}"), &server, "-s", &image],
        "",
    )?;
    let device = command("losetup", &["--find", "--show", "--sector-size=4096", &image], "")?;
    let mounted = command("mkfs.xfs", &["-qK", "-lsize=64m", device.trim()], "")
        .and_then(|_| command("mount", &[device.trim(), &path.to_string_lossy()], ""));
    // The detach takes effect only when the disk is unmounted.
    command("losetup", &["--detach", device.trim()], "")?;
    mounted.map(drop)
}
