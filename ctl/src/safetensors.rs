//! The tensors that a local safetensors file declares.

use mooncake_codec::safetensors::{self, Entry};
use serde::de::IgnoredAny;
use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, BufReader},
    path::Path,
};

#[derive(Debug, PartialEq)]
pub(crate) struct Tensor {
    pub(crate) dtype: String,
    pub(crate) shape: Vec<u64>,
}

pub(crate) fn header(path: &Path) -> io::Result<BTreeMap<String, Tensor>> {
    let (file, mut tensors) = (BufReader::new(File::open(path)?), BTreeMap::new());
    safetensors::read::<_, IgnoredAny>(file, |name, Entry { dtype, shape, .. }| {
        let dtype = dtype.unwrap_or_default();
        tensors.insert(name, Tensor { dtype, shape });
        Ok(())
    })?;
    Ok(tensors)
}
