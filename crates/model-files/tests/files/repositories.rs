//! Selection and completeness on the layouts of real repositories, which `repositories.txt` lists.

use super::*;
use mooncake_model_files::Declarations;
use std::collections::BTreeMap;

type Files = Vec<(&'static str, u64)>;

#[derive(Default)]
struct Repository {
    title: &'static str,
    files: Files,
    kept: Files,
    /// The pattern of each index's shards.
    indexes: BTreeMap<&'static str, glob::Pattern>,
}

impl Repository {
    fn parse(block: &'static str) -> Option<Self> {
        let mut lines = block.lines().filter(|line| !line.starts_with('#'));
        let mut repository = Self {
            title: lines.next()?,
            ..Self::default()
        };
        for line in lines {
            let [mark @ ("+" | "-"), size, path, ref shards @ ..] = Vec::from_iter(line.split(' '))[..]
            else {
                panic!("{line}");
            };
            let file = (path, size.trim_start_matches('~').parse().unwrap());
            repository.files.push(file);
            repository.kept.extend((mark == "+").then_some(file));
            repository
                .indexes
                .extend(shards.first().map(|shards| (path, shards.parse().unwrap())));
        }
        Some(repository)
    }

    /// The content of a file. Only an index has any: one tensor for each shard, padded to the real size.
    fn read(&self, path: &str) -> Option<Vec<u8>> {
        let pattern = self.indexes.get(path)?;
        let shards = self.files.iter().filter(|(shard, _)| pattern.matches(shard));
        let map = BTreeMap::from_iter(shards.map(|(shard, _)| (shard, shard)));
        let mut bytes = serde_json::json!({ "weight_map": map }).to_string().into_bytes();
        bytes.resize(self.files.iter().find(|file| file.0 == path)?.1 as usize, b' ');
        Some(bytes)
    }

    fn is_complete(&self, files: impl IntoIterator<Item = (&'static str, u64)>) -> bool {
        !check_model(files, |path| self.read(path))
            .iter()
            .any(is_incomplete)
    }
}

fn repositories() -> Vec<Repository> {
    let all = Vec::from_iter(
        include_str!("repositories.txt")
            .split("\n\n")
            .filter_map(Repository::parse),
    );
    assert!(all.len() >= 40);
    all
}

#[test]
fn automatic_weight_selection_keeps_the_needed_files_with_or_without_shard_indexes() {
    for repository in repositories() {
        let mut indexes = Declarations::default();
        for read in indexes.documents(&repository.files) {
            if let Some(bytes) = repository.read(repository.files[read.file].0) {
                indexes.record(read, &bytes);
            }
        }
        for declared in [indexes, Declarations::default()] {
            let mut files = repository.files.clone();
            let mut filter = Filter::default().with_weights("auto".parse().ok());
            filter
                .select(&mut files, |file| *file, &declared)
                .expect(repository.title);
            assert_eq!(files, repository.kept, "{}", repository.title);
        }
    }
}

#[test]
fn full_and_filtered_repositories_are_complete_but_not_with_any_shard_missing() {
    for repository in repositories() {
        let Repository {
            title, files, kept, ..
        } = &repository;
        for files in [files, kept] {
            assert!(repository.is_complete(files.clone()), "{title}");
            for shard in kept.iter().filter(|(path, _)| path.contains("-of-")) {
                let rest = files.iter().copied().filter(|file| file != shard);
                assert!(!repository.is_complete(rest), "{title} without {shard:?}");
            }
        }
    }
}
