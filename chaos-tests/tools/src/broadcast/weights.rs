//! Options for broadcasting real weights, either to empty nodes or as an update of a base version that they have.

use crate::weights::{Weights, weight_files};
use anyhow::{Context, Result};
use std::{
    fs,
    path::{Path, PathBuf},
};

/// The share of the weights that an emulated training step changes.
const STEP_SHARE: f64 = 0.01;

/// Which weights to send.
#[derive(Clone, Debug, clap::Args)]
pub struct WeightsArgs {
    /// Send the safetensors and GGUF files of this directory instead of noise.
    #[arg(long, value_name = "DIR", group = "real", conflicts_with_all = ["size", "files", "slow", "kill", "join"])]
    model: Option<PathBuf>,
    /// Send an emulated training step of --base, in which 1 % of the weights move by one unit.
    #[arg(long, group = "real", requires = "base", conflicts_with_all = ["size", "files", "slow", "kill", "join"])]
    step: bool,
    /// Stage these weights on the nodes first, as an earlier revision.
    #[arg(long, value_name = "DIR", requires = "real", conflicts_with = "source_limit")]
    base: Option<PathBuf>,
    /// Deal the tensors out to this many files.
    #[arg(long, value_name = "FILES", requires = "real", value_parser = clap::value_parser!(u16).range(1..))]
    reshard: Option<u16>,
    /// This many followers lack the base. They count as the slow ones.
    #[arg(long, value_name = "N", requires = "base", default_value_t = 0)]
    without_base: usize,
}

/// The weights of a run.
#[derive(Clone, Debug)]
pub struct Work {
    /// Names and sizes of the model's files.
    pub layout: Vec<(String, u64)>,
    /// The directory of the base version, which the nodes have before the run.
    pub base: Option<PathBuf>,
    /// The number of targets that lack the base version. They are the last ones.
    pub without_base: usize,
    /// The limits on a slow link: received bytes relative to the model's size, and time relative to the lower bound.
    pub targets: (f64, f64),
}

impl WeightsArgs {
    /// Writes the model into `model`, and its base version into `base`. Returns `None` for a broadcast of random data.
    pub fn prepare(&self, model: &Path, base: &Path) -> Result<Option<Work>> {
        let Some(from) = self.model.as_ref().or(self.base.as_ref()) else {
            return Ok(None);
        };
        match (self.step, self.reshard.map(usize::from)) {
            (true, files) => Weights::read(from)?
                .step(STEP_SHARE, 1)
                .write(model, files.unwrap_or(1))?,
            (false, Some(files)) => Weights::read(from)?.write(model, files)?,
            (false, None) => copy(from, model)?,
        }
        self.base.iter().try_for_each(|from| copy(from, base))?;
        let sized = |name: String| Ok((name.clone(), model.join(name).metadata()?.len()));
        Ok(Some(Work {
            layout: weight_files(model)?
                .into_iter()
                .map(sized)
                .collect::<Result<_>>()?,
            base: self.base.is_some().then(|| base.to_owned()),
            without_base: self.without_base,
            targets: match (self.base.is_some(), self.step) {
                (false, _) => (0.69, 0.74),
                (_, true) if self.without_base > 0 => (0.03, 0.25),
                (_, true) => (0.015, 0.15),
                _ if self.reshard.is_some() => (0.55, 0.62),
                _ => (0.54, 0.60),
            },
        }))
    }
}

pub(super) fn copy(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    for name in weight_files(from)? {
        fs::copy(from.join(&name), to.join(&name)).with_context(|| format!("cannot copy {name}"))?;
    }
    Ok(())
}
