//! The header of a safetensors file.

use serde::Deserialize;
use serde_json::Value;
use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Read},
    path::Path,
};

const MAX_BYTES: u64 = 128 << 20;

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Tensor {
    pub(crate) dtype: String,
    pub(crate) shape: Vec<u64>,
}

pub(crate) fn header(path: &Path) -> io::Result<BTreeMap<String, Tensor>> {
    let (mut file, mut length, mut json) = (File::open(path)?, [0; 8], Vec::new());
    file.read_exact(&mut length)?;
    file.take(u64::from_le_bytes(length).min(MAX_BYTES))
        .read_to_end(&mut json)?;
    let mut entries: BTreeMap<String, Value> = serde_json::from_slice(&json)?;
    entries.remove("__metadata__");
    entries
        .into_iter()
        .map(|(name, entry)| Ok((name, serde_json::from_value(entry)?)))
        .collect()
}
