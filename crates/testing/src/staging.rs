//! Reads a node's unfinished models from its disk.

use anyhow::Result;
use std::{
    fs,
    path::{Path, PathBuf},
};

/// The data directory of each model that the node with this root is still receiving.
pub fn staging_directories(root: &Path) -> Vec<PathBuf> {
    stagings(root).into_iter().map(|s| s.join("data")).collect()
}

fn stagings(root: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(root.join(".mooncake/staging")) else {
        return Vec::new();
    };
    entries.filter_map(Result::ok).map(|e| e.path()).collect()
}

/// The blocks that the journals of a node's unfinished models have recorded, and that therefore survive a kill. The
/// journals may grow meanwhile, so this is a lower bound. The block numbers of all models are in one list.
pub fn journaled_blocks(root: &Path) -> Result<Vec<u32>> {
    /// The size of the journal's header. In the node's stable format, each record after it has a kind (1 byte), padding
    /// (3 bytes), a block number (4 bytes), a digest and a checksum.
    const HEADER_BYTES: usize = 64;
    const RECORD_BYTES: usize = 44;
    const KIND_FORGOTTEN: u8 = 2;
    let mut all = Vec::new();
    for staging in stagings(root) {
        let bytes = match fs::read(staging.join("journal")) {
            Ok(bytes) => bytes,
            // The journal has not been created yet, or the model was published meanwhile.
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => continue,
            Err(e) => return Err(e.into()),
        };
        let mut blocks = std::collections::BTreeSet::new();
        // Ignore a partial record at the end, which is still being written.
        for record in bytes
            .get(HEADER_BYTES..)
            .unwrap_or_default()
            .as_chunks::<RECORD_BYTES>()
            .0
        {
            let block = u32::from_le_bytes(record[4..8].try_into()?);
            if record[0] == KIND_FORGOTTEN {
                blocks.remove(&block);
            } else {
                blocks.insert(block);
            }
        }
        all.extend(blocks);
    }
    Ok(all)
}
