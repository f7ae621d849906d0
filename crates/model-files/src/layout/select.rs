//! `--weights`: drops a file only if its counterpart is kept, or if it is training state.

use super::{
    Alternative, Layout,
    declarations::Declarations,
    names::{FORMATS, PROJECTOR, before_quantization, has_quantization, resumes, split},
    total_bytes,
};
use crate::{Error, Sample};
use mooncake_proto::{
    api::{Warning, WarningCode},
    text::cut,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    str::FromStr,
};

/// The quantization that llama.cpp loads by default.
const DEFAULT_QUANTIZATION: &str = "Q4_K_M";
/// A file that is this many times smaller than a checkpoint is not its counterpart, because no lower precision saves
/// that much.
const MAX_SIZE_RATIO: u64 = 10;
/// Like `MAX_SIZE_RATIO`, but for an export, which may be quantized or split into graphs.
const MAX_EXPORT_RATIO: u64 = 40;
/// An optimizer's state is never this many times as large as the weights that it trains.
const MAX_STATE_RATIO: u64 = 100;
/// The maximum number of dropped files that get their own warning.
const MAX_DETAILS: usize = 1000;
/// The maximum number of kept alternatives in one directory that another alternative is compared with.
const MAX_COUNTERPARTS: usize = 256;

/// The one format of weights to keep: `auto`, a format, or `gguf:QUANTIZATION`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Weights {
    /// The format to keep. `None` means the best one that the model has.
    pub(crate) format: Option<&'static str>,
    quantization: Option<String>,
}

impl FromStr for Weights {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, quantization) = text.split_once(':').unzip();
        let name = name.unwrap_or(text).trim().to_ascii_lowercase();
        let quantization = quantization.map(|text| text.trim().to_ascii_uppercase());
        let names = FORMATS.map(|(name, _)| name);
        let format = names.into_iter().find(|known| *known == name);
        let is_word = |text: &String| {
            (1..=32).contains(&text.len())
                && text
                    .bytes()
                    .all(|b| b.is_ascii_alphanumeric() || b"_-".contains(&b))
        };
        if (format.is_none() && name != "auto")
            || quantization
                .as_ref()
                .is_some_and(|q| name != "gguf" || !is_word(q))
        {
            return Err(format!(
                "{:?} is not a weights format. Use auto, gguf:QUANTIZATION such as gguf:Q4_K_M, or one of {}",
                cut(text),
                names.join(", ")
            ));
        }
        Ok(Self { format, quantization })
    }
}

impl fmt::Display for Weights {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.format.unwrap_or("auto"))?;
        self.quantization.iter().try_for_each(|name| write!(f, ":{name}"))
    }
}

/// Why a file is dropped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    /// The file duplicates the kept alternative with this label.
    CopyOf(String),
    TrainingState,
}

impl Weights {
    const AUTO: Self = Self {
        format: None,
        quantization: None,
    };

    /// For each file (path and size), why it is dropped, if it is.
    pub(crate) fn select(
        &self,
        files: &[(&str, u64)],
        declared: &Declarations,
    ) -> Result<Vec<Option<Reason>>, Error> {
        let layout = Layout::new(files, declared);
        // If the repository has only companions, such as an encoder, they are the model.
        let has_model = layout.all().any(|it| !it.name.is_companion);
        let is_model = |it: &Alternative| !(has_model && it.name.is_companion);
        self.check_format(layout.all().filter(|it| is_model(it)))?;
        let (mut reasons, mut unmatched, mut has_match) = (vec![None; files.len()], Sample::default(), false);
        for home in layout.0.values() {
            let mut drop = |copy: &Alternative, kept: &Alternative| {
                copy.files
                    .iter()
                    .for_each(|&at| reasons[at] = Some(Reason::CopyOf(kept.label.clone())));
            };
            let mut quantizations = BTreeMap::<_, Vec<_>>::new();
            for kept in self
                .choose_formats(home, &mut drop)
                .into_iter()
                .filter(|kept| kept.name.format == "gguf")
            {
                // Projectors with different names may belong to different models.
                let name = split(&kept.label).1.to_ascii_lowercase();
                let owner = (kept.name.role == PROJECTOR)
                    .then(|| before_quantization(&name).unwrap_or(&name).to_owned());
                quantizations
                    .entry((&kept.name.role, owner))
                    .or_default()
                    .push(kept);
            }
            for all in quantizations.into_values() {
                let chosen = self.choose_quantizations(&all);
                let labels = BTreeSet::from_iter(chosen.iter().map(|kept| &kept.label));
                for other in all.iter().filter(|other| !labels.contains(&other.label)) {
                    match chosen.first() {
                        Some(kept) => drop(other, kept),
                        None if !is_model(other) => {}
                        None => unmatched.add(&other.label),
                    }
                }
                has_match |= chosen
                    .iter()
                    .any(|kept| is_model(kept) && has_quantization(&kept.label, self.quantization()));
            }
        }
        if unmatched.count > 0 && !has_match {
            return Err(self.refusal(format!(
                "no file is {}. Name the quantization of one of {} as gguf:QUANTIZATION",
                self.quantization(),
                unmatched.list()
            )));
        }
        // A `scaler` or `scheduler` file alone does not prove training state, because it may be part of a model.
        let is_evidence = |path: &str| {
            !["scaler", "scheduler"]
                .iter()
                .any(|name| split(path).1.starts_with(name))
        };
        let mut trained = BTreeSet::from_iter(
            files
                .iter()
                .filter_map(|(path, _)| resumes(path).filter(|_| is_evidence(path))),
        );
        // ZeRO-3 can leave a stub in place of the weights, which are then only in the state.
        let mut partitions = BTreeMap::<_, u64>::new();
        for (path, size_bytes) in files
            .iter()
            .filter(|(path, _)| path.ends_with("_optim_states.pt"))
        {
            let sum = partitions.entry(resumes(path)).or_default();
            *sum = sum.saturating_add(*size_bytes);
        }
        trained.retain(|dir| {
            let sizes = layout.at(dir).filter_map(|it| it.size_bytes);
            sizes.fold(0, u64::saturating_add)
                >= partitions.get(&Some(dir)).map_or(0, |sum| sum / MAX_STATE_RATIO)
        });
        for ((path, _), reason) in files.iter().zip(&mut reasons) {
            if resumes(path).is_some_and(|dir| trained.contains(dir) && layout.at(dir).next().is_some()) {
                *reason = Some(Reason::TrainingState);
            }
        }
        Ok(reasons)
    }

    fn quantization(&self) -> &str {
        self.quantization.as_deref().unwrap_or(DEFAULT_QUANTIZATION)
    }

    /// Fails if the user named a format in which the source has no main weights. Companions, such as a projector, do
    /// not count.
    fn check_format<'a>(&self, models: impl Iterator<Item = &'a Alternative>) -> Result<(), Error> {
        let formats = BTreeSet::from_iter(models.map(|it| it.name.format));
        match self.format {
            Some(format) if !formats.contains(format) => Err(self.refusal(match formats.is_empty() {
                true => "the source has no weights that are recognized".into(),
                false => format!("the source has only {}", Vec::from_iter(formats).join(", ")),
            })),
            _ => Ok(()),
        }
    }

    /// Goes through the alternatives of one directory in order of preference, and keeps those that no earlier one makes
    /// redundant.
    fn choose_formats<'a>(
        &self,
        home: &'a [Alternative],
        drop: &mut impl FnMut(&Alternative, &Alternative),
    ) -> Vec<&'a Alternative> {
        let (mut all, mut kept) = (Vec::from_iter(home), Vec::<&Alternative>::new());
        all.sort_by_key(|Alternative { name, .. }| {
            let preference = FORMATS.iter().position(|(format, _)| *format == name.format);
            (
                Some(name.format) != self.format,
                name.is_original,
                preference,
                !name.role.is_empty(),
            )
        });
        for other in all {
            match kept
                .iter()
                .take(MAX_COUNTERPARTS)
                .find(|kept| is_counterpart(kept, other))
            {
                Some(kept) => drop(other, kept),
                None => kept.push(other),
            }
        }
        kept
    }

    /// Chooses among the GGUF files of one component. Empty if none has the wanted quantization.
    fn choose_quantizations<'a>(&self, all: &[&'a Alternative]) -> Vec<&'a Alternative> {
        let with = |name| Vec::from_iter(all.iter().copied().filter(|it| has_quantization(&it.label, name)));
        match all {
            [first, ..] if first.name.role == PROJECTOR => vec![with("F16").first().unwrap_or(first)],
            [only] if self.quantization.is_none() => vec![only],
            _ => with(self.quantization()),
        }
    }

    fn refusal(&self, reason: String) -> Error {
        Error::Pattern {
            pattern: format!("--weights {self}"),
            reason,
        }
    }
}

fn is_counterpart(kept: &Alternative, other: &Alternative) -> bool {
    let is_other_form =
        kept.name.format != other.name.format || (other.name.is_original && !kept.name.is_original);
    let ratio = if kept.name.is_export {
        MAX_EXPORT_RATIO
    } else {
        MAX_SIZE_RATIO
    };
    let is_plausible = |bytes: u64| bytes >= other.size_bytes.unwrap_or(0) / ratio;
    let may_be_data = |graph: &Alternative, data: &Alternative| {
        graph.name.format == "onnx" && graph.label.strip_suffix(".*") == data.label.strip_suffix(".bin")
    };
    is_other_form
        && kept.size_bytes.is_some_and(is_plausible)
        && kept.name.stands_for(&other.name)
        && !may_be_data(kept, other)
        && !may_be_data(other, kept)
}

fn size(bytes: u64) -> String {
    match bytes {
        0..1_048_576 => format!("{bytes} bytes"),
        1_048_576..1_073_741_824 => format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20)),
        _ => format!("{:.1} GiB", bytes as f64 / f64::from(1 << 30)),
    }
}

/// Names the largest of the dropped files with their reasons. If `is_detailed`, each gets its own warning.
pub(crate) fn report(files: &[(&str, u64)], reasons: &[Option<Reason>], is_detailed: bool) -> Vec<Warning> {
    let mut dropped = Vec::from_iter(
        files
            .iter()
            .zip(reasons)
            .filter_map(|(file, reason)| Some((file, reason.as_ref()?))),
    );
    dropped.sort_by_key(|((path, size_bytes), _)| (std::cmp::Reverse(*size_bytes), *path));
    let why = |reason: &Reason| match reason {
        Reason::CopyOf(kept) => format!("kept {}", cut(kept)),
        Reason::TrainingState => "training state".into(),
    };
    let details = dropped.drain(
        ..if is_detailed {
            MAX_DETAILS.min(dropped.len())
        } else {
            0
        },
    );
    let mut warnings = Vec::from_iter(details.map(|((path, size_bytes), reason)| {
        Warning::new(
            WarningCode::WeightsDropped,
            format!(
                "left out {:?} ({}): {}",
                cut(path),
                size(*size_bytes),
                why(reason)
            ),
        )
    }));
    let mut sample = Sample::default();
    for ((path, _), reason) in &dropped {
        sample.add(&format!("{path} ({})", why(reason)));
    }
    let what = format!(
        "left out {}",
        size(total_bytes(dropped.iter().map(|(file, _)| *file)))
    );
    warnings.extend(sample.warning(
        WarningCode::WeightsDropped,
        &what,
        "To keep any of them, select the files with --include alone",
    ));
    warnings
}

/// A warning that says how many bytes `--weights` would save.
pub(crate) fn duplicates(files: &[(&str, u64)], declared: &Declarations) -> Option<Warning> {
    let (spare_bytes, what, option) = match Weights::AUTO.select(files, declared) {
        Ok(reasons) => {
            let dropped = files.iter().zip(&reasons).filter(|(_, reason)| reason.is_some());
            let what = if reasons.contains(&Some(Reason::TrainingState)) {
                " or training state"
            } else {
                ""
            };
            (total_bytes(dropped.map(|(file, _)| file)), what, "auto")
        }
        Err(_) => {
            let layout = Layout::new(files, declared);
            let sizes = || layout.all().filter_map(|it| it.size_bytes);
            (
                sizes().fold(0, u64::saturating_add) - sizes().max()?,
                "",
                "gguf:QUANTIZATION",
            )
        }
    };
    let (spare, total) = (size(spare_bytes), size(total_bytes(files.iter())));
    let detail = format!(
        "{spare} of {total} are duplicate formats of the weights{what}. To take one format, pass --weights {option}"
    );
    (spare_bytes > 0).then(|| Warning::new(WarningCode::DuplicateWeights, detail))
}
