//! The node's side of [`mooncake_model_files::uses`]: it keeps a marker file for each version, and detects when one is
//! opened.

use mooncake_model_files::uses::{DIR, marker};
use mooncake_proto::names::Entry;
use rustix::fs::{
    CWD, FileType, Mode,
    inotify::{self, CreateFlags, WatchFlags},
    mknodat,
};
use std::{
    collections::BTreeSet,
    fs, io,
    mem::MaybeUninit,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    path::Path,
};
use tokio::io::{Interest, unix::AsyncFd};

const EVENT_BUFFER_BYTES: usize = 4096;
/// The maximum number of events per batch, so that a caller that opens markers in a loop cannot occupy a thread.
const MAX_EVENTS: usize = 1024;

pub(super) struct Markers {
    inotify: OwnedFd,
}

impl Markers {
    pub(super) fn new() -> Option<Self> {
        let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).inspect_err(|error| {
            tracing::warn!(%error, "cannot use inotify, so eviction and pruning rely on access times. Check fs.inotify.max_user_instances");
        });
        inotify.ok().map(|inotify| Self { inotify })
    }

    /// Creates the markers of `versions`, and removes all others. Blocking.
    pub(super) fn update(&self, root: &Path, versions: &[Entry]) -> io::Result<()> {
        let dir = root.join(DIR);
        if !dir.is_dir() {
            fs::create_dir(&dir)?;
        }
        inotify::add_watch(&self.inotify, &dir, WatchFlags::OPEN)?;
        let mut missing = BTreeSet::from_iter(versions.iter().map(|version| marker(&version.path)));
        for entry in fs::read_dir(&dir)? {
            let entry = entry?;
            if !missing.remove(&*entry.file_name().to_string_lossy()) {
                let _ = fs::remove_file(entry.path());
            }
        }
        // Use `mknodat`, because creating a marker by opening it would count as a use.
        for name in missing {
            mknodat(CWD, dir.join(name), FileType::RegularFile, Mode::from(0o444), 0)?;
        }
        Ok(())
    }

    pub(super) fn events(&self) -> io::Result<Events<'_>> {
        // SAFETY: `self` owns the inotify descriptor, and `Events` borrows it, so it stays open for as long as it is
        // registered.
        let registered = unsafe { AsyncFd::register_with_interest(self.inotify.as_fd(), Interest::READABLE) };
        Ok(Events(registered.map_err(io::Error::from)?))
    }
}

pub(super) struct Events<'a>(AsyncFd<BorrowedFd<'a>>);

impl Events<'_> {
    /// Waits until markers have been opened, and returns their names.
    pub(super) async fn opened(&self) -> io::Result<BTreeSet<String>> {
        let mut names = BTreeSet::new();
        while names.is_empty() {
            let mut ready = self.0.readable().await?;
            let mut buffer = [MaybeUninit::uninit(); EVENT_BUFFER_BYTES];
            let mut reader = inotify::Reader::new(self.0.get_ref(), &mut buffer);
            for count in 0.. {
                if count >= MAX_EVENTS && reader.is_buffer_empty() {
                    break;
                }
                match reader.next() {
                    Ok(event) => {
                        names.extend(event.file_name().map(|name| name.to_string_lossy().into_owned()))
                    }
                    Err(rustix::io::Errno::WOULDBLOCK) => {
                        ready.clear_ready();
                        break;
                    }
                    Err(error) => return Err(error.into()),
                }
            }
        }
        Ok(names)
    }
}
