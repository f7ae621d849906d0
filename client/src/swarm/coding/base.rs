//! The base of a delta: a published model that both ends have. Reading a base does not protect it from eviction.

use crate::store::LocalCopy;
use mooncake_codec::{BaseIndex, Format, Location, Tensors};
use mooncake_proto::{digest::Digest, ids::ModelRef, pb::peer as pb};
use std::{
    io::{self, BufReader, Read},
    ops::Range,
    sync::{Arc, OnceLock},
};

const HEADER_BUFFER_BYTES: usize = 64 << 10;

pub(in crate::swarm) struct Base {
    pub(in crate::swarm) copy: Arc<LocalCopy>,
    /// The root digest of the base's seal. Peers compare it to confirm that they have the same base.
    pub(super) root: Digest,
    /// The index of the base's tensors. It is built on first use, because only a sender needs it.
    index: OnceLock<BaseIndex>,
}

impl Base {
    pub(super) fn new(copy: Arc<LocalCopy>, root: Digest) -> Self {
        let index = OnceLock::new();
        Self { copy, root, index }
    }

    pub(in crate::swarm) fn offer(&self) -> pb::Base {
        let model = self.copy.model().clone();
        pb::Base {
            model_id: model.model_id,
            revision: model.revision,
            format: model.format,
            provider: model.provider,
            root: self.root.as_bytes().to_vec().into(),
        }
    }

    /// Returns `false` once the base is known to be damaged or removed.
    pub(in crate::swarm) fn is_usable(&self) -> bool {
        self.copy.closed().is_none() && self.copy.damage().is_none()
    }

    /// Fills `bytes` from the base, starting at `at`, and returns whether that succeeded. Blocks the thread.
    pub(in crate::swarm) fn read(&self, at: Location, bytes: &mut [u8]) -> bool {
        self.blocks(at, bytes.len()).is_some() && self.copy.read_at(at.file as usize, at.offset, bytes)
    }

    /// The blocks of the base that contain the `len` bytes at `at`, or `None` if that range is out of bounds.
    pub(in crate::swarm) fn blocks(&self, at: Location, len: usize) -> Option<Range<u32>> {
        let (file, end) = (at.file as usize, at.offset.checked_add(len as u64)?);
        (end <= self.copy.manifest().files.get(file)?.size_bytes)
            .then(|| self.copy.blocks().overlapping(file, at.offset..end))
    }

    /// Returns the index of the base's tensors. The first call blocks, because it reads the header of every weights
    /// file.
    pub(super) fn index(&self) -> &BaseIndex {
        self.index.get_or_init(|| {
            let files = (0..).zip(&self.copy.manifest().files);
            let files = files.filter(|(_, file)| Format::of(&file.path).is_some());
            BaseIndex::new(files.filter_map(|(number, file)| {
                let read = |offset, bytes: &mut [u8]| match self.read(Location::new(number, offset), bytes) {
                    true => Ok(bytes.len()),
                    false => Err(io::ErrorKind::NotFound.into()),
                };
                Some((number, read_header(&file.path, file.size_bytes, read).ok()?))
            }))
        })
    }
}

pub(super) fn model_of(offer: &pb::Base) -> ModelRef {
    ModelRef {
        model_id: offer.model_id.clone(),
        revision: offer.revision.clone(),
        format: offer.format.clone(),
        provider: offer.provider.clone(),
    }
}

/// Parses the header of a weights file. `read_at` reads from a file offset into a buffer, and returns the number of
/// bytes read.
pub(super) fn read_header(
    path: &str,
    size_bytes: u64,
    read_at: impl FnMut(u64, &mut [u8]) -> io::Result<usize>,
) -> io::Result<Tensors> {
    struct Reader<F>(u64, F);
    impl<F: FnMut(u64, &mut [u8]) -> io::Result<usize>> Read for Reader<F> {
        fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
            (self.1)(self.0, bytes).inspect(|len| self.0 += *len as u64)
        }
    }
    let reader = Reader(0, read_at).take(size_bytes);
    Tensors::read(
        path,
        size_bytes,
        &mut BufReader::with_capacity(HEADER_BUFFER_BYTES, reader),
    )
}
