//! The Xet hash of a file, as the chapters on chunking and hashing of the Xet protocol specification define it.
//!
//! The file is cut into content-defined chunks. Their hashes are the leaves of a tree, whose shape depends on the hashes too.
//! Hugging Face's own crates would add their network client and runtime to ours.
//!
//! How the hub lists Xet-only files, and commit and blob ids of 64 digits, follows the code of `huggingface_hub` 2.10.
//! That is tested against mocks and `hf_xet`, not against the real hub.

use std::fmt::Write;

const MIN_CHUNK_BYTES: usize = 8 << 10;
const MAX_CHUNK_BYTES: usize = 128 << 10;
/// A chunk ends where these bits of the rolling hash are zero.
const BOUNDARY_MASK: u64 = 0xffff << 48;
/// The rolling hash depends only on this many of the latest bytes.
const WINDOW_BYTES: usize = 64;
/// A group of tree nodes ends at a node whose hash is divisible by this, once it has `MIN_GROUP_NODES`. Otherwise it
/// ends at `MAX_GROUP_NODES`.
const GROUP_DIVISOR: u64 = 4;
const MIN_GROUP_NODES: usize = 3;
const MAX_GROUP_NODES: usize = 9;
const CHUNK_KEY: [u8; 32] = [
    102, 151, 245, 119, 91, 149, 80, 222, 49, 53, 203, 172, 165, 151, 24, 28, 157, 228, 33, 16, 155, 235, 43,
    88, 180, 208, 176, 75, 147, 173, 242, 41,
];
const GROUP_KEY: [u8; 32] = [
    1, 126, 197, 199, 165, 71, 41, 150, 253, 148, 102, 102, 180, 138, 2, 230, 93, 221, 83, 111, 55, 199, 109,
    210, 248, 99, 82, 230, 74, 83, 113, 63,
];
const FILE_KEY: [u8; 32] = [0; 32];

/// Computes a Xet hash from a file's bytes in order. It holds at most one chunk, and one group for each level of the tree.
#[derive(Clone, Default)]
pub(super) struct XetHasher {
    rolling: gearhash::Hasher<'static>,
    /// The bytes of the current chunk that earlier calls to `update` supplied.
    partial: Vec<u8>,
    /// For each level from the leaves up, the nodes of the group that has not ended yet.
    levels: Vec<Vec<Node>>,
}

/// A chunk, or a group of nodes.
#[derive(Clone, Copy)]
struct Node {
    hash: blake3::Hash,
    size_bytes: u64,
}

impl XetHasher {
    pub(super) fn update(&mut self, mut bytes: &[u8]) {
        while let Some(end) = self.chunk_end(bytes) {
            let (rest_of_chunk, later) = bytes.split_at(end);
            self.end_chunk(rest_of_chunk);
            bytes = later;
        }
        self.partial.extend_from_slice(bytes);
    }

    /// Returns the hash as hexadecimal text, in the format that the hub uses.
    pub(super) fn finish(mut self) -> String {
        if !self.partial.is_empty() {
            self.end_chunk(&[]);
        }
        for level in 0.. {
            match &self.levels[level..] {
                // The file is empty.
                [] => break,
                [top] if let [root] = top[..] => {
                    return hex(blake3::keyed_hash(&FILE_KEY, root.hash.as_bytes()));
                }
                [group, ..] if group.is_empty() => {}
                _ => self.end_group(level),
            }
        }
        hex([0; 32].into())
    }

    /// The number of `bytes` that complete the current chunk, if it ends among them.
    fn chunk_end(&mut self, bytes: &[u8]) -> Option<usize> {
        let index_of = |chunk_offset: usize| chunk_offset.saturating_sub(self.partial.len()).min(bytes.len());
        let (first_end, last_end) = (index_of(MIN_CHUNK_BYTES - 1), index_of(MAX_CHUNK_BYTES));
        self.rolling
            .update(&bytes[index_of(MIN_CHUNK_BYTES - WINDOW_BYTES)..first_end]);
        let found = self
            .rolling
            .next_match(&bytes[first_end..last_end], BOUNDARY_MASK);
        let is_full = self.partial.len() + last_end == MAX_CHUNK_BYTES;
        found.map(|len| first_end + len).or(is_full.then_some(last_end))
    }

    fn end_chunk(&mut self, rest: &[u8]) {
        // BLAKE3 is fastest on one contiguous slice.
        let chunk = match self.partial.is_empty() {
            true => rest,
            false => {
                self.partial.extend_from_slice(rest);
                &self.partial
            }
        };
        let leaf = Node {
            hash: blake3::keyed_hash(&CHUNK_KEY, chunk),
            size_bytes: chunk.len() as u64,
        };
        self.partial.clear();
        self.add(0, leaf);
    }

    fn add(&mut self, level: usize, node: Node) {
        if level == self.levels.len() {
            self.levels.push(Vec::new());
        }
        let group = &mut self.levels[level];
        group.push(node);
        let is_boundary = words(node.hash)[3].is_multiple_of(GROUP_DIVISOR);
        if group.len() == MAX_GROUP_NODES || (group.len() >= MIN_GROUP_NODES && is_boundary) {
            self.end_group(level);
        }
    }

    fn end_group(&mut self, level: usize) {
        let (mut text, mut size_bytes) = (String::new(), 0);
        for node in self.levels[level].drain(..) {
            writeln!(text, "{} : {}", hex(node.hash), node.size_bytes).expect("a string takes any text");
            size_bytes += node.size_bytes;
        }
        let hash = blake3::keyed_hash(&GROUP_KEY, text.as_bytes());
        self.add(level + 1, Node { hash, size_bytes });
    }
}

/// Xet reads a hash as four little-endian numbers.
fn words(hash: blake3::Hash) -> [u64; 4] {
    std::array::from_fn(|index| u64::from_le_bytes(hash.as_bytes().as_chunks().0[index]))
}

fn hex(hash: blake3::Hash) -> String {
    let [a, b, c, d] = words(hash);
    format!("{a:016x}{b:016x}{c:016x}{d:016x}")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values are from `hf_xet.hash_files` 1.9.0. The random bytes are those of `blake3.blake3().digest(size)`
    /// in Python. Zeros have no boundaries, so they make chunks of the largest size.
    #[test]
    fn hashes_match_hf_xet_for_any_split_of_the_input() {
        for (size, is_random, expected) in [
            (
                0,
                true,
                "0000000000000000000000000000000000000000000000000000000000000000",
            ),
            (
                1,
                true,
                "65013edd008b17b61b88618fc55cd84af69611d1190d67c9ca25276eaa22bb53",
            ),
            (
                8_192,
                true,
                "d7a263601c5d9a4fbeec8a406410415e7ad2b223c3510d213d5ac1c69fb989fc",
            ),
            (
                131_072,
                false,
                "7a7c18448d7ae35cc61c072281981c565fedb8a079b42c6ef4a0c846bb78c50d",
            ),
            (
                131_073,
                false,
                "83f8f48adc7310b5748295b256ca24cdce2aac457679c98526e3a19e0388f58a",
            ),
            (
                200_000,
                true,
                "105407d7415dad9066058a834beb4717cec624cb749fc34078a53e1ff5d81825",
            ),
            (
                1_179_648,
                false,
                "a774a2e5201f597b6bcf8b909b62acd601af0e0228a88324b232f4fdd61e0e4d",
            ),
            (
                1_310_720,
                false,
                "2c0e3bc99a6739ff68268c71b4df6964fb99aa91c41c2c4d66dcdee2f28ee45a",
            ),
            (
                1_000_000,
                true,
                "a1edd2ecef1df0a266be100f29eb2f8cf8280c0adf84de874832dec49f5ac616",
            ),
            (
                12_345_678,
                true,
                "b9f4c51cd755a77f8df1b4009e50e40c2caf37f64fd3f9e23f2d3b5c6ec498fe",
            ),
        ] {
            let mut bytes = vec![0; size];
            if is_random {
                blake3::Hasher::new().finalize_xof().fill(&mut bytes);
            }
            for piece_bytes in [61, MIN_CHUNK_BYTES - 1, MAX_CHUNK_BYTES, usize::MAX] {
                let mut hasher = XetHasher::default();
                bytes.chunks(piece_bytes).for_each(|piece| hasher.update(piece));
                assert_eq!(
                    hasher.finish(),
                    expected,
                    "{size} bytes in pieces of {piece_bytes}"
                );
            }
        }
    }
}
