//! Bulk block I/O: reads that bypass the page cache, cloning of file ranges, write-back, and parallel workers.

use mooncake_proto::manifest::BlockRange;
use rustix::{
    fs::{Advice, OFlags},
    io::{Errno, ReadWriteFlags},
};
use std::{
    fs::File,
    io::{self, ErrorKind, IoSliceMut},
    num::NonZeroU64,
    ops::Range,
    os::{fd::AsRawFd, unix::fs::FileExt},
    sync::atomic::{AtomicUsize, Ordering},
    thread,
};

/// The size of one read. Each worker has a buffer of this size.
const PIECE_BYTES: usize = 1 << 20;
/// Direct I/O needs addresses, offsets and lengths that are multiples of the sector size.
const ALIGN_BYTES: usize = 4096;

/// A worker's read buffer, which is allocated on first use.
#[derive(Default)]
pub(super) struct Buffer(Vec<u8>);

impl Buffer {
    fn aligned(&mut self, len: usize) -> &mut [u8] {
        let len = len.min(PIECE_BYTES).next_multiple_of(ALIGN_BYTES);
        self.0.resize(self.0.len().max(len + ALIGN_BYTES), 0);
        let start = self.0.as_ptr().align_offset(ALIGN_BYTES);
        &mut self.0[start..start + len]
    }

    /// Reads a block from the disk, bypassing the page cache, and passes it to `consume` in pieces. The cache may hold
    /// different bytes, and pages that an engine has mapped cannot be dropped from it. This changes the flags of
    /// `file`, so the descriptor must not be shared.
    pub(super) fn read_disk(
        &mut self,
        file: &File,
        range: BlockRange,
        mut consume: impl FnMut(&[u8]),
    ) -> io::Result<()> {
        let flags = rustix::fs::fcntl_getfl(file)?;
        let (buffer, mut done) = (self.aligned(range.len as usize), 0);
        let mut is_direct = rustix::fs::fcntl_setfl(file, flags | OFlags::DIRECT).is_ok();
        while done < range.len as usize {
            let (offset, len) = (
                range.offset + done as u64,
                buffer.len().min(range.len as usize - done),
            );
            if is_direct {
                match file.read_at(&mut buffer[..len.next_multiple_of(ALIGN_BYTES)], offset) {
                    Ok(read) if read >= len => {}
                    Err(error) if error.kind() != ErrorKind::InvalidInput => return Err(error),
                    // The filesystem needs another alignment, or the read was short. Fall back to buffered reads.
                    _ => {
                        rustix::fs::fcntl_setfl(file, flags)?;
                        is_direct = false;
                        continue;
                    }
                }
            } else {
                let drop_cache =
                    || rustix::fs::fadvise(file, offset, NonZeroU64::new(len as u64), Advice::DontNeed);
                let _ = drop_cache();
                file.read_exact_at(&mut buffer[..len], offset)?;
                let _ = drop_cache();
            }
            consume(&buffer[..len]);
            done += len;
        }
        Ok(())
    }

    /// Reads a block through the page cache, as other readers do, and passes each piece and its offset to `consume`.
    pub(super) fn read_cached(
        &mut self,
        file: &File,
        range: BlockRange,
        mut consume: impl FnMut(u64, &[u8]),
    ) -> io::Result<()> {
        let (buffer, bytes) = (self.aligned(range.len as usize), bytes_of(range));
        for offset in bytes.clone().step_by(PIECE_BYTES) {
            let piece = &mut buffer[..PIECE_BYTES.min((bytes.end - offset) as usize)];
            file.read_exact_at(piece, offset)?;
            consume(offset, piece);
        }
        Ok(())
    }
}

pub(super) fn bytes_of(range: BlockRange) -> Range<u64> {
    range.offset..range.offset + u64::from(range.len)
}

/// Makes `to` share the disk blocks of `from` in this range (a reflink). Returns `false` if the filesystem cannot.
pub(super) fn clone_range(from: &File, to: &File, bytes: Range<u64>) -> bool {
    let request = libc::file_clone_range {
        src_fd: from.as_raw_fd().into(),
        src_offset: bytes.start,
        src_length: bytes.end - bytes.start,
        dest_offset: bytes.start,
    };
    // SAFETY: `from` and `to` are borrowed, so both descriptors stay open. `request` is a local of the type that
    // `FICLONERANGE` expects, and the kernel only reads it during the call.
    !bytes.is_empty() && unsafe { libc::ioctl(to.as_raw_fd(), libc::FICLONERANGE, &request) } == 0
}

/// Starts reading a block into the page cache, unless its last byte is already cached. Returns whether it started a
/// read. Does not wait.
pub(super) fn read_ahead(file: &File, bytes: Range<u64>) -> bool {
    /// The default read-ahead of a device. The kernel truncates a longer hint to it.
    const HINT_BYTES: u64 = 128 << 10;
    let mut byte = [0];
    let probe = rustix::io::preadv2(
        file,
        &mut [IoSliceMut::new(&mut byte)],
        bytes.end - 1,
        ReadWriteFlags::NOWAIT,
    );
    let is_missing = probe == Err(Errno::AGAIN);
    if is_missing {
        for offset in bytes.step_by(HINT_BYTES as usize) {
            let _ = rustix::fs::fadvise(file, offset, NonZeroU64::new(HINT_BYTES), Advice::WillNeed);
        }
    }
    is_missing
}

/// Starts writing a block to the disk, and does not wait.
pub(super) fn start_write_back(file: &File, range: BlockRange) -> io::Result<()> {
    sync_range(file, range, libc::SYNC_FILE_RANGE_WRITE)
}

/// Writes a block's dirty pages to the disk and waits for that. This does not make the block durable.
pub(super) fn write_back(file: &File, range: BlockRange) -> io::Result<()> {
    let flags = libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    sync_range(file, range, flags)
}

fn sync_range(file: &File, range: BlockRange, flags: libc::c_uint) -> io::Result<()> {
    // SAFETY: `file` is borrowed, so its descriptor stays open. All arguments are integers, not pointers.
    let result =
        unsafe { libc::sync_file_range(file.as_raw_fd(), range.offset as i64, range.len.into(), flags) };
    match io::Error::last_os_error() {
        error if result != 0 && error.kind() != ErrorKind::Unsupported => Err(error),
        _ => Ok(()),
    }
}

/// Calls `work` for each item, on up to `workers` threads, until one call fails.
pub(super) fn in_parallel<T: Sync, E: Send>(
    workers: usize,
    items: &[T],
    work: impl Fn(&T, &mut Buffer) -> Result<(), E> + Sync,
) -> Result<(), E> {
    if items.is_empty() {
        return Ok(());
    }
    let next = AtomicUsize::new(0);
    let run = || {
        let mut buffer = Buffer::default();
        while let Some(item) = items.get(next.fetch_add(1, Ordering::Relaxed)) {
            work(item, &mut buffer).inspect_err(|_| next.store(items.len(), Ordering::Relaxed))?;
        }
        Ok(())
    };
    thread::scope(|scope| {
        // If a thread cannot be started, the other threads process its items.
        let spawn = |_| thread::Builder::new().spawn_scoped(scope, run).ok();
        let helpers = Vec::from_iter((1..workers.min(items.len())).filter_map(spawn));
        let join = |helper: thread::ScopedJoinHandle<'_, _>| {
            helper
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        };
        helpers
            .into_iter()
            .fold(run(), |result, helper| result.and(join(helper)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_disk_returns_exactly_the_block_and_fails_past_the_end_of_the_file() {
        let content = Vec::from_iter((0..3 * PIECE_BYTES + 77).map(|at| (at % 251) as u8));
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, &content).unwrap();
        let mut buffer = Buffer::default();
        let mut read = |offset: usize, len: usize| {
            let (offset, len, mut bytes) = (offset as u64, len as u32, Vec::new());
            let range = BlockRange { file: 0, offset, len };
            let read = buffer.read_disk(&file.reopen().unwrap(), range, |piece| {
                bytes.extend_from_slice(piece)
            });
            read.map(|()| bytes).map_err(|error| error.kind())
        };
        // The offset of the last range is not aligned for direct I/O.
        for (offset, len) in [
            (0, 5),
            (PIECE_BYTES, 2 * PIECE_BYTES + 77),
            (0, PIECE_BYTES),
            (3, 9000),
        ] {
            assert!(
                read(offset, len).unwrap() == content[offset..offset + len],
                "{offset}"
            );
        }
        assert_eq!(read(3 * PIECE_BYTES, 78), Err(ErrorKind::UnexpectedEof));
    }
}
