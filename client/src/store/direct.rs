//! Decides which models are written past the page cache.
//!
//! Only whole blocks of a first copy are written directly. Their offsets and lengths are multiples of 256 KiB, so no
//! page or sector size matters. Tails, single-block files and repairs use the page cache.

use std::fs::File;

/// The value of `--direct-io`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum DirectIo {
    /// For models that are larger than the available memory
    #[default]
    Auto,
    /// Wherever the file system allows it
    #[value(aliases = ["true", "yes", "1"])]
    On,
    /// Always write through the page cache
    #[value(aliases = ["false", "no", "0"])]
    Off,
}

impl DirectIo {
    /// Whether to write a model of this size with direct I/O. Buffered writes save an engine its first read from the
    /// disk, but only if the model fits in memory.
    fn applies(self, model_bytes: u64, available_bytes: impl FnOnce() -> Option<u64>) -> bool {
        match self {
            Self::Auto => available_bytes().is_some_and(|available| model_bytes > available),
            Self::On => true,
            Self::Off => false,
        }
    }

    /// Whether to write a model of this size into `dir` directly. tmpfs has no disk behind its page cache.
    pub(super) fn applies_in(self, dir: &File, model_bytes: u64) -> bool {
        self.applies(model_bytes, crate::budget::available_memory)
            && rustix::fs::fstatfs(dir).is_ok_and(|fs| fs.f_type != libc::TMPFS_MAGIC)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn auto_uses_direct_io_only_for_models_larger_than_available_memory() {
        let cases = [(100, Some(100)), (101, Some(100)), (101, None)];
        let decide = |mode: DirectIo| cases.map(|(size, memory)| mode.applies(size, || memory));
        assert_eq!(decide(DirectIo::Auto), [false, true, false]);
        assert_eq!(decide(DirectIo::On), [true; 3]);
        assert_eq!(decide(DirectIo::Off), [false; 3]);
    }
}
