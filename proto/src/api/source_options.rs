//! The options that selected and named the files of a pin's version.

use crate::text::cut;
use serde::{Deserialize, Serialize};

/// The maximum number of options that are stored for one version.
const MAX_OPTIONS: usize = 32;

/// The kind of a source option.
// The order of the variants is part of the stored format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OptionKind {
    /// An option that only the caller understands.
    Other,
    /// `--model-id`, which overrides the model id.
    ModelId,
    /// `--weights`, which keeps one format of weights.
    Weights,
    /// `--include`, which selects files by a pattern.
    Include,
    /// `--exclude`, which skips files by a pattern.
    Exclude,
}

/// A list of options. Each has a kind, on which code decides, and its command-line text, which is shown to users.
// The fields are part of the stored format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceOptions {
    kinds: Vec<OptionKind>,
    text: Vec<String>,
}

impl SourceOptions {
    /// Collects the options of a request. Include and exclude patterns alternate, so that a truncated list has both.
    pub fn new(
        model_id: Option<&str>,
        weights: Option<&str>,
        include: &[String],
        exclude: &[String],
    ) -> Self {
        let mut options =
            Vec::from_iter(model_id.map(|id| (OptionKind::ModelId, format!("--model-id {id}"))));
        options.extend(weights.map(|format| (OptionKind::Weights, format!("--weights {format}"))));
        for at in 0..include.len().max(exclude.len()) {
            options.extend(
                include
                    .get(at)
                    .map(|glob| (OptionKind::Include, format!("--include {glob:?}"))),
            );
            options.extend(
                exclude
                    .get(at)
                    .map(|glob| (OptionKind::Exclude, format!("--exclude {glob:?}"))),
            );
        }
        let (kinds, text) = options.into_iter().unzip();
        Self { kinds, text }
    }

    /// Reads the `filters` of a pin request, or of a record from before cluster version 12. Both are released formats, so
    /// these spellings never change.
    pub fn parse(text: Vec<String>) -> Self {
        let kind = |option: &String| match option.split(' ').next() {
            _ if option.starts_with("--model-id") => OptionKind::ModelId,
            Some("--weights") => OptionKind::Weights,
            Some("--include") => OptionKind::Include,
            Some("--exclude") => OptionKind::Exclude,
            _ => OptionKind::Other,
        };
        Self {
            kinds: text.iter().map(kind).collect(),
            text,
        }
    }

    /// Drops and shortens options until they are small enough to store.
    pub fn truncate(&mut self) {
        self.kinds.truncate(MAX_OPTIONS);
        self.text.truncate(MAX_OPTIONS);
        self.text
            .iter_mut()
            .for_each(|text| *text = cut(text).into_owned());
    }

    /// Whether any option has this kind.
    pub fn has(&self, kind: OptionKind) -> bool {
        self.kinds.contains(&kind)
    }

    /// The text of all options.
    pub fn text(&self) -> &[String] {
        &self.text
    }

    /// The options that select files.
    pub fn filters(&self) -> impl Iterator<Item = (OptionKind, &str)> {
        let options = self
            .kinds
            .iter()
            .copied()
            .zip(self.text.iter().map(String::as_str));
        options.filter(|(kind, _)| *kind != OptionKind::ModelId)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_source_options_round_trip_through_their_command_line_text() {
        let patterns = ["a b".to_owned(), "--model-id \"".repeat(100)];
        let mut options = SourceOptions::new(Some("org/m"), Some("auto"), &patterns, &patterns[1..]);
        options.truncate();
        assert_eq!(SourceOptions::parse(options.text().to_vec()), options);
        assert_eq!(
            options.filters().next(),
            Some((OptionKind::Weights, "--weights auto"))
        );
    }
}
