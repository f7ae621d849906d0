//! Keeps a hypervisor's page faults out of throughput measurements.
//!
//! A virtual machine with free page reporting returns free 2 MiB blocks to its host within seconds. The next use of
//! such a page costs more than transferring it. Smaller free blocks are not returned, and Linux allocates them first.

use crate::broadcast::available_memory;
use anyhow::{Result, ensure};
use std::{io, os::fd::AsRawFd};

/// One page in every this many bytes stays allocated, so that no whole 2 MiB block becomes free.
const STRIDE_BYTES: usize = 2 << 20;
/// The capacity of a pipe of the default maximum size.
const PIPE_PAGES: usize = 256;

/// Pre-faults `bytes` of memory, at most two thirds of what is available, and frees it so that it stays backed by the
/// host until this process exits. Half of it is then in free blocks of 1 MiB, and the rest in smaller ones.
pub fn warm_memory(bytes: u64) -> Result<()> {
    let len = (bytes.min(available_memory()? / 3 * 2) as usize + 1).next_multiple_of(STRIDE_BYTES);
    // SAFETY: `start` is a new private mapping of `len` bytes that nothing else refers to and that is never unmapped.
    // Every offset below is less than `len`, and each `iovec` outlives its `vmsplice` call.
    unsafe {
        let page = libc::sysconf(libc::_SC_PAGESIZE) as usize;
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
        let start = libc::mmap(
            std::ptr::null_mut(),
            len,
            libc::PROT_READ | libc::PROT_WRITE,
            flags,
            -1,
            0,
        );
        ensure!(
            start != libc::MAP_FAILED,
            "cannot map {len} bytes: {}",
            io::Error::last_os_error()
        );
        libc::madvise(start, len, libc::MADV_NOHUGEPAGE);
        for offset in (0..len).step_by(page) {
            start.cast::<u8>().add(offset).write_volatile(1);
        }
        // Pin the remaining pages in pipes. Memory compaction would otherwise move them together and free whole blocks.
        for first in (0..len).step_by(PIPE_PAGES * STRIDE_BYTES) {
            let (reader, writer) = io::pipe()?;
            libc::fcntl(
                writer.as_raw_fd(),
                libc::F_SETPIPE_SZ,
                (PIPE_PAGES * page) as libc::c_int,
            );
            for offset in (first..len).step_by(STRIDE_BYTES).take(PIPE_PAGES) {
                let byte = libc::iovec {
                    iov_base: start.add(offset),
                    iov_len: 1,
                };
                let spliced = libc::vmsplice(writer.as_raw_fd(), &byte, 1, libc::SPLICE_F_NONBLOCK);
                ensure!(spliced == 1, "cannot pin a page: {}", io::Error::last_os_error());
            }
            std::mem::forget(reader);
        }
        for offset in (0..len).step_by(STRIDE_BYTES) {
            libc::madvise(start.add(offset + page), STRIDE_BYTES - page, libc::MADV_DONTNEED);
        }
    }
    Ok(())
}
