//! Include and exclude patterns.

use crate::{
    Declarations, Error, Sample, Weights,
    layout::{complete, names, select},
};
use glob::Pattern;
use mooncake_proto::{
    api::{Warning, WarningCode},
    manifest::{MAX_FILES, SIGNATURE_FILE},
    text::cut,
};
use std::collections::BTreeSet;

const METADATA: [&str; 2] = [".git", ".cache/huggingface"];
const MAX_PATTERNS: usize = 1024;
const MAX_PATTERN_BYTES: usize = 4096;

/// Selects the files of one listing.
///
/// Patterns work as in `hf download`: they match the whole relative path, case-sensitively; `*` also matches `/`;
/// a trailing `/` selects a directory; exclusion wins.
#[derive(Clone, Debug, Default)]
pub struct Filter {
    /// The include patterns, each with whether it has matched a file.
    include: Vec<(Pattern, bool)>,
    exclude: Vec<(Pattern, bool)>,
    weights: Option<Weights>,
    /// Warnings about the files that `weights` has dropped, or that `--weights` could drop.
    dropped: Vec<Warning>,
    is_detailed: bool,
    keep_metadata: bool,
    keep_signature: bool,
    skipped: BTreeSet<&'static str>,
    rejected: Sample,
    /// The components whose weights the patterns have rejected.
    omitted: BTreeSet<String>,
    accepted: usize,
}

impl Filter {
    /// An empty `include` selects every file. `keep_metadata` keeps `.git` and `.cache/huggingface`.
    pub fn new(include: &[String], exclude: &[String], keep_metadata: bool) -> Result<Self, Error> {
        Ok(Self {
            include: compile(include)?,
            exclude: compile(exclude)?,
            keep_metadata,
            ..Self::default()
        })
    }

    /// Also keeps only one format of weights, in [`Filter::choose_weights`].
    pub fn with_weights(self, weights: Option<Weights>) -> Self {
        Self { weights, ..self }
    }

    /// Whether this accepted file is a shard that the choice of weights is likely to keep.
    pub fn expects_shard(&self, path: &str) -> bool {
        let format = self.weights.as_ref().and_then(|weights| weights.format);
        format.is_none_or(|format| format == "safetensors")
            && path.ends_with(".safetensors")
            && crate::layout::names::Series::parse(path).is_some()
    }

    /// For a dry run: each file that the choice of weights drops gets its own warning.
    pub fn with_details(self, is_detailed: bool) -> Self {
        Self { is_detailed, ..self }
    }

    /// Also selects `model.sig`, whatever the patterns. It does not count as a selected file.
    pub fn with_signature(self, keep_signature: bool) -> Self {
        Self {
            keep_signature,
            ..self
        }
    }

    /// Whether this is the signature, and [`Filter::with_signature`] selects it.
    pub fn is_signature(&self, path: &str) -> bool {
        self.keep_signature && path == SIGNATURE_FILE
    }

    /// [`Filter::select`] by names and sizes alone.
    pub fn choose_weights<T>(
        &mut self,
        files: &mut Vec<T>,
        describe: impl Fn(&T) -> (&str, u64),
    ) -> Result<(), Error> {
        self.select(files, describe, &Declarations::default())
    }

    /// Removes the other forms of the weights from the accepted files, each given as its path and size. If no format
    /// was asked for, [`Filter::finish`] warns of the duplicates instead.
    pub fn select<T>(
        &mut self,
        files: &mut Vec<T>,
        describe: impl Fn(&T) -> (&str, u64),
        declared: &Declarations,
    ) -> Result<(), Error> {
        let all = Vec::from_iter(files.iter().map(describe));
        let Some(weights) = &self.weights else {
            self.dropped = Vec::from_iter(select::duplicates(&all, declared));
            return Ok(());
        };
        let reasons = weights.select(&all, declared)?;
        self.dropped = select::report(&all, &reasons, self.is_detailed);
        let mut reasons = reasons.into_iter();
        files.retain(|_| reasons.next() == Some(None));
        Ok(())
    }

    /// Like [`Filter::finish`], but also warns if the selected `files` (path and size) do not look like a whole model.
    pub fn check(self, files: &[(&str, u64)], declared: &Declarations) -> Result<Vec<Warning>, Error> {
        let is_wanted =
            |dir: &str| self.matches(&names::join(dir, "model.safetensors")) && !self.omitted.contains(dir);
        let incomplete = complete::warnings(files, declared, is_wanted);
        Ok([self.finish()?, incomplete].concat())
    }

    /// Whether a file at this path is certain to be selected.
    pub(crate) fn requires(&self, path: &str) -> bool {
        let may_drop = || {
            names::format_of(path).is_some()
                || names::indexed(path).is_some()
                || names::resumes(path).is_some()
        };
        self.matches(path) && self.metadata(path).is_none() && !(self.weights.is_some() && may_drop())
    }

    /// Whether the file at this relative path is selected. Fails once too many files are.
    pub fn accept(&mut self, path: &str) -> Result<bool, Error> {
        for (pattern, used) in &mut self.exclude {
            *used = *used || pattern.matches(path);
        }
        if self.skip_metadata(path) {
            return Ok(false);
        }
        if !self.matches(path) {
            self.rejected.add(path);
            if self.omitted.len() < MAX_PATTERNS {
                self.omitted.extend(names::Name::of(path).map(|name| name.home));
            }
            return Ok(self.is_signature(path));
        }
        for (pattern, used) in &mut self.include {
            *used = *used || pattern.matches(path);
        }
        self.accepted += 1;
        if self.accepted > MAX_FILES {
            return Err(Error::TooManyFiles);
        }
        Ok(true)
    }

    /// Whether an exclude pattern matches this archive, or the directory that it would unpack to.
    pub fn excludes_archive(&mut self, path: &str) -> bool {
        let prefix = format!("{path}/");
        let is_excluded = mark_used(&mut self.exclude, |pattern| {
            pattern.matches(path) || pattern.matches(&prefix)
        });
        if is_excluded {
            self.rejected.add(path);
        }
        is_excluded
    }

    /// Warns of skipped metadata, unused patterns and duplicate weights. Fails if no file was selected.
    pub fn finish(self) -> Result<Vec<Warning>, Error> {
        match (self.accepted, self.rejected.count) {
            (0, 0) => return Err(Error::Empty),
            (0, _) => return Err(Error::NothingSelected(self.rejected.list())),
            _ => {}
        }
        let (mut skipped, mut unused) = (Sample::default(), Sample::default());
        self.skipped.iter().for_each(|name| skipped.add(name));
        for (pattern, _) in self.include.iter().filter(|(_, used)| !used) {
            unused.add(pattern.as_str());
        }
        let mut unmatched = Sample::default();
        for (pattern, _) in self.exclude.iter().filter(|(_, used)| !used) {
            unmatched.add(pattern.as_str());
        }
        let warnings = [
            skipped.warning(
                WarningCode::MetadataSkipped,
                "skipped metadata",
                "Use --keep-metadata to distribute it",
            ),
            unused.warning(
                WarningCode::PatternUnused,
                "include patterns that select no file",
                "Patterns match whole paths",
            ),
            unmatched.warning(
                WarningCode::PatternUnused,
                "exclude patterns that match no file",
                "Patterns match whole paths",
            ),
        ];
        Ok(warnings.into_iter().flatten().chain(self.dropped).collect())
    }

    pub(crate) fn matches(&self, path: &str) -> bool {
        (self.include.is_empty() || self.include.iter().any(|(p, _)| p.matches(path)))
            && !self.exclude.iter().any(|(p, _)| p.matches(path))
    }

    /// Whether nothing below this directory can be selected, so that it need not be readable.
    pub(crate) fn skip_directory(&mut self, path: &str) -> bool {
        let prefix = format!("{path}/");
        let excluded = mark_used(&mut self.exclude, |pattern| {
            pattern.as_str().ends_with('*') && pattern.matches(&prefix)
        });
        if excluded {
            self.rejected.add(&prefix);
        }
        excluded || self.skip_metadata(path)
    }

    fn metadata(&self, path: &str) -> Option<&'static str> {
        let path = format!("/{path}/");
        METADATA
            .into_iter()
            .find(|name| !self.keep_metadata && path.contains(&format!("/{name}/")))
    }

    fn skip_metadata(&mut self, path: &str) -> bool {
        let found = self.metadata(path);
        self.skipped.extend(found);
        found.is_some()
    }
}

/// Marks every pattern that matches as used, and returns whether there is one.
fn mark_used(patterns: &mut [(Pattern, bool)], matches: impl Fn(&Pattern) -> bool) -> bool {
    let mut found = false;
    for (_, used) in patterns.iter_mut().filter(|(pattern, _)| matches(pattern)) {
        (*used, found) = (true, true);
    }
    found
}

fn compile(patterns: &[String]) -> Result<Vec<(Pattern, bool)>, Error> {
    let compile_one = |text: &String| {
        let invalid = |reason: String| Error::Pattern {
            pattern: cut(text).into(),
            reason,
        };
        if patterns.len() > MAX_PATTERNS || !(1..=MAX_PATTERN_BYTES).contains(&text.len()) {
            return Err(invalid(format!(
                "use at most {MAX_PATTERNS} patterns of 1 to {MAX_PATTERN_BYTES} bytes"
            )));
        }
        let mut chars: Vec<char> = text.trim_start_matches("./").chars().collect();
        if text.ends_with('/') {
            chars.push('*');
        }
        // `**` has no special meaning in fnmatch.
        chars.dedup_by(|a, b| (*a, *b) == ('*', '*'));
        Pattern::new(&String::from_iter(chars))
            .map(|pattern| (pattern, false))
            .map_err(|e| invalid(format!("{}. Write a literal [ as [[]", e.msg)))
    };
    patterns.iter().map(compile_one).collect()
}
