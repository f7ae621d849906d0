//! Safetensors models with the statistics of real weights, and the changes that training makes to them.

use anyhow::{Context, Result, ensure};
use mooncake_testing::data;
use serde_json::{Map, Value, json};
use std::{fs, path::Path};

const SYNTHETIC_TENSORS: usize = 10;

/// The tensors of a model, in memory.
#[derive(Clone, Debug)]
pub struct Weights(Vec<Tensor>);

#[derive(Clone, Debug)]
struct Tensor {
    name: String,
    /// The tensor's entry in the safetensors header.
    description: Value,
    bytes: Vec<u8>,
}

impl Weights {
    /// Generates about this many bytes of normally distributed BF16 numbers.
    pub fn synthetic(bytes: usize) -> Self {
        let count = bytes / 2 / SYNTHETIC_TENSORS;
        let tensor = |at| Tensor {
            name: format!("layers.{at}.weight"),
            description: json!({"dtype": "BF16", "shape": [count]}),
            bytes: data::normal_bf16(count),
        };
        Self((0..SYNTHETIC_TENSORS).map(tensor).collect())
    }

    /// Reads the directory's safetensors files.
    pub fn read(dir: &Path) -> Result<Self> {
        let mut tensors = Vec::new();
        for name in weight_files(dir)?
            .iter()
            .filter(|name| name.ends_with(".safetensors"))
        {
            let file = fs::read(dir.join(name))?;
            let (length, rest) = file.split_first_chunk().context("no header")?;
            let parts = rest.split_at_checked(u64::from_le_bytes(*length) as usize);
            let (header, data) = parts.with_context(|| format!("{name} is no safetensors file"))?;
            let mut header: Map<String, Value> = serde_json::from_slice(header)?;
            header.remove("__metadata__");
            for (name, description) in header {
                let (start, end): (usize, usize) =
                    serde_json::from_value(description["data_offsets"].clone())?;
                let bytes = data
                    .get(start..end)
                    .context("a tensor is beyond its file")?
                    .to_vec();
                tensors.push(Tensor {
                    name,
                    description,
                    bytes,
                });
            }
        }
        ensure!(!tensors.is_empty(), "{} has no safetensors file", dir.display());
        Ok(Self(tensors))
    }

    /// Emulates an optimizer step: this share of the 16-bit words moves by up to `units` in the last place.
    pub fn step(mut self, share: f64, units: i16) -> Self {
        for tensor in &mut self.0 {
            data::perturb(&mut tensor.bytes, share, units);
        }
        self
    }

    /// Writes the tensors round-robin into this many safetensors files, so that all of them change position.
    pub fn write(&self, dir: &Path, files: usize) -> Result<()> {
        fs::create_dir_all(dir)?;
        for at in 0..files {
            let (mut header, mut data) = (Map::new(), Vec::new());
            for tensor in self.0.iter().skip(at).step_by(files) {
                let mut description = tensor.description.clone();
                description["data_offsets"] = json!([data.len(), data.len() + tensor.bytes.len()]);
                header.insert(tensor.name.clone(), description);
                data.extend_from_slice(&tensor.bytes);
            }
            let header = serde_json::to_vec(&header)?;
            let name = match files {
                1 => "model.safetensors".into(),
                _ => format!("model-{:05}-of-{files:05}.safetensors", at + 1),
            };
            fs::write(
                dir.join(name),
                [&(header.len() as u64).to_le_bytes(), &header[..], &data].concat(),
            )?;
        }
        Ok(())
    }
}

/// The names of the directory's safetensors and GGUF files, in order.
pub fn weight_files(dir: &Path) -> Result<Vec<String>> {
    let entries = fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))?;
    let mut names = Vec::from_iter(
        entries
            .flatten()
            .filter_map(|entry| entry.file_name().into_string().ok()),
    );
    names.retain(|name| name.ends_with(".safetensors") || name.ends_with(".gguf"));
    ensure!(
        !names.is_empty(),
        "{} has no safetensors or GGUF file",
        dir.display()
    );
    names.sort();
    Ok(names)
}
