//! Finds the model versions that a name means, in any form that users type.

use crate::{Client, Result};
use mooncake_proto::{
    api::ModelView,
    catalog::MAIN,
    ids::ModelRef,
    names::{Reading, abbreviates, abbreviates_subset, short_ref},
};

const MIN_PREFIX_DIGITS: usize = 4;

impl Client {
    /// Returns the versions that the name matches, and all versions of the model that it refers to.
    pub async fn find_models(&self, text: &str) -> Result<(Vec<ModelView>, Vec<ModelView>)> {
        let (readings, mut others) = (Reading::all(text), Vec::new());
        for is_exact in [true, false] {
            let all = match is_exact {
                true => None,
                false => Some(self.models(None).await?.models),
            };
            for reading in &readings {
                let mut versions = match &all {
                    None => self.models(Some(reading.id)).await?.models,
                    Some(all) => self.under_any_id(reading.id, all).await?,
                };
                versions.retain(|view| reading.fits(&view.model_ref));
                let matching = self.select(reading, &versions).await?;
                if !matching.is_empty() {
                    return Ok((matching, versions));
                }
                others = if others.is_empty() { versions } else { others };
            }
        }
        Ok((Vec::new(), others))
    }

    /// The versions of the model under its current and former ids, in any letter case.
    async fn under_any_id(&self, id: &str, all: &[ModelView]) -> Result<Vec<ModelView>> {
        let known = self.refs(Some(id)).await?.models;
        let ids = known
            .iter()
            .flat_map(|known| known.former_ids.iter().chain([&known.model_id]));
        let ids = Vec::from_iter(ids.map(String::as_str).chain([id]));
        let is_meant = |view: &&ModelView| {
            ids.iter()
                .any(|id| id.eq_ignore_ascii_case(&view.model_ref.model_id))
        };
        Ok(all.iter().filter(is_meant).cloned().collect())
    }

    /// Selects the versions that match the reading's revision. It tries the exact revision, then an abbreviation or the
    /// commit id that engines see, and then a branch or tag.
    async fn select(&self, reading: &Reading<'_>, versions: &[ModelView]) -> Result<Vec<ModelView>> {
        let those = |test: &dyn Fn(&ModelView) -> bool| {
            Vec::from_iter(versions.iter().filter(|view| test(view)).cloned())
        };
        let exact = those(&|view| {
            reading
                .revision
                .is_none_or(|revision| view.model_ref.revision == revision)
        });
        let Some(revision) = reading
            .revision
            .filter(|_| exact.is_empty() && !versions.is_empty())
        else {
            return Ok(exact);
        };
        // Try an exact label first, because a short commit id would also match the revisions of the commit's subsets.
        let labeled = those(&|view| {
            mooncake_proto::names::label(&view.model_ref, None)
                == format!("{}@{revision}", view.model_ref.model_id)
        });
        if !labeled.is_empty() {
            return Ok(labeled);
        }
        let is_hex = revision.len() >= MIN_PREFIX_DIGITS && revision.bytes().all(|b| b.is_ascii_hexdigit());
        let abbreviated = those(&|view| {
            let full = &view.model_ref.revision;
            (is_hex && full.starts_with(revision))
                || abbreviates_subset(revision, full)
                || view.root.as_ref().is_some_and(|root| abbreviates(revision, root))
        });
        if !abbreviated.is_empty() {
            return Ok(abbreviated);
        }
        let known = self.refs(Some(reading.id)).await?.models;
        let named = known
            .iter()
            .flat_map(|known| &known.refs)
            .find(|named| named.name == short_ref(revision));
        Ok(those(&|view| {
            named.is_some_and(|named| named.versions.contains(&view.model_ref))
        }))
    }

    /// The versions that `text` can mean as the base of a delta. If there are several, those on `main` are preferred.
    pub async fn find_bases(&self, text: &str) -> Result<Vec<ModelRef>> {
        let mut versions = self.find_models(text).await?.0;
        if versions.len() > 1 {
            let main = self.find_models(&format!("{text}@{MAIN}")).await?.0;
            versions = if main.is_empty() { versions } else { main };
        }
        Ok(versions.into_iter().map(|view| view.model_ref).collect())
    }
}
