//! Model repositories on a Hugging Face hub.

mod format;

use super::{
    AllowList, authorization,
    backend::{Backend, Lister, Tree},
    context::Context,
    credentials::{environment, is_on},
    downloader,
    failure::{RequestError, too_many_pages},
    file::SourceFile,
    http::{self, Login, Target, protocol},
    hub_url::{endpoint, misconfigured},
    limits::{MAX_PAGE_BYTES, MAX_PAGES},
    requests::{self, retrying},
    selection, signed,
};
use crate::task::{SourceFailure, TaskFailure};
use async_trait::async_trait;
use bytes::Bytes;
use format::{Format, TreeEntry};
use futures_util::{FutureExt, future::join_all};
use mooncake_model_files::{Declarations, Entry, Filter, signature::Signature};
use mooncake_proto::{
    api::{CommitTree, HUB_PROVIDER, NO_ORGANIZATION, TreeFile},
    manifest::SIGNATURE_FILE,
    names::{abbreviates, short_ref},
    source::{HubPath, append, is_name},
};
use reqwest::{
    Response,
    header::{HeaderMap, LINK},
};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;
use std::{ops::Range, path::PathBuf, sync::Arc};
use url::Url;

/// The maximum number of a commit's files that are reported to the cluster. Beyond that, it learns only the selected
/// ones.
const MAX_TREE_FILES: usize = 50_000;

/// The token that `hf auth login` has saved, and the path of its file.
async fn saved_token() -> Option<(String, PathBuf)> {
    if environment("HF_HUB_DISABLE_IMPLICIT_TOKEN").is_some_and(|value| is_on(&value)) {
        return None;
    }
    let cache = || environment("XDG_CACHE_HOME").or_else(|| Some(environment("HOME")? + "/.cache"));
    let home = environment("HF_HOME").or_else(|| Some(cache()? + "/huggingface"))?;
    let home = mooncake_runtime::input::expand_home(home.into()).ok()?;
    let path = home.join("token");
    let token = tokio::fs::read_to_string(&path).await.ok()?;
    (!token.trim().is_empty()).then_some((token, path))
}

/// A request to the hub with this node's token for the repository.
async fn target(url: Url, repository: &HubPath, allow: &AllowList) -> Result<Target, SourceFailure> {
    if let Some(file) = allow.credentials().find(&repository.url()) {
        let mut target = Target::hub(url, Login::Configured);
        target.credentials = Some(file.clone());
        return Ok(target);
    }
    let (token, file, login) = match (environment("HF_TOKEN"), environment("HF_TOKEN_PATH")) {
        (Some(token), _) => (token, None, Login::Configured),
        (None, Some(path)) => match tokio::fs::read_to_string(&path).await {
            Ok(token) => (token, Some(path.into()), Login::Configured),
            Err(e) => return Err(misconfigured(&format!("cannot read HF_TOKEN_PATH: {e}"))),
        },
        (None, None) => match saved_token().await {
            Some((token, path)) => (token, Some(path), Login::Saved),
            None => return Ok(Target::hub(url, Login::Anonymous)),
        },
    };
    let header = authorization::bearer(&token)
        .ok_or_else(|| misconfigured("the token contains a control character"))?;
    let mut target = Target::hub(url, login);
    (target.token, target.token_file) = (Some(header), file);
    Ok(target)
}

#[derive(Deserialize)]
struct Revision {
    sha: String,
    id: Option<String>,
    /// This field and the next are untyped, because publishers can put anything into them.
    #[serde(default)]
    pipeline_tag: Value,
    #[serde(default)]
    library_name: Value,
    #[serde(flatten)]
    format: Format,
}

/// The hub's URL for these path segments, with the repository's id between them.
fn url_of(before: &[&str], hub: &HubPath, after: &[&str]) -> Result<Url, SourceFailure> {
    let id = &[&*hub.org, &hub.name][usize::from(hub.org == NO_ORGANIZATION)..];
    Ok(append(&endpoint()?, [before, id, after].concat()))
}

fn api(hub: &HubPath, resource: &str, revision: &str) -> Result<Url, SourceFailure> {
    url_of(&["api", "models"], hub, &[resource, revision])
}

async fn download(file: &HubPath, allow: &AllowList) -> Result<Target, SourceFailure> {
    let commit = url_of(&[], file, &["resolve", &file.revision])?;
    target(append(&commit, file.path.split('/')), file, allow).await
}

/// [`download`], shared by all reads of one listing.
async fn shared_download(file: &HubPath, lister: &Lister<'_>) -> Result<Arc<Target>, SourceFailure> {
    let url = file.url();
    if let Some(known) = lister.hub_files.lock().get(&url) {
        return Ok(known.clone());
    }
    let target = Arc::new(download(file, lister.allow).await?);
    Ok(lister.hub_files.lock().entry(url).or_insert(target).clone())
}

/// Returns the selected files, and the commit's total number of files. Also records the commit's files in `tree`.
async fn entries(
    hub: &HubPath,
    lister: &Lister<'_>,
    tree: &mut CommitTree,
    filter: &mut Filter,
) -> Result<(Vec<Entry>, usize), SourceFailure> {
    let mut url = api(hub, "tree", &tree.commit)?;
    url.set_query(Some("recursive=true&expand=false"));
    let (mut entries, mut tree_files) = (Vec::new(), 0);
    for _ in 0..MAX_PAGES {
        let (page, next) = get_json::<Vec<TreeEntry>>(lister, hub, url.clone()).await?;
        for file in page.into_iter().filter(|entry| entry.r#type == "file") {
            let checksum = file.checksum().map_err(|why| why.failure(&lister.subject))?;
            let is_selected = match std::path::Path::new(&file.path).starts_with(&hub.path) {
                true => filter.accept(&file.path)?,
                false => filter.is_signature(&file.path),
            };
            if is_selected {
                entries.push(Entry {
                    url: hub.file(&tree.commit, &file.path).url().into(),
                    path: file.path.clone(),
                    size_bytes: file.size,
                    checksum: Some(checksum.clone()),
                });
            }
            let file = TreeFile {
                path: file.path,
                size_bytes: file.size,
                checksum,
            };
            match tree.files.len() < MAX_TREE_FILES && !file.is_masked() {
                true => tree.files.push(file),
                false => tree.is_partial = true,
            }
            tree_files += 1;
        }
        // Only the cursor is taken: a mirror may link to another host, which must not get the token.
        match next {
            Some(next) => url.set_query(next.query()),
            None => return Ok((entries, tree_files)),
        }
    }
    Err(too_many_pages())
}

#[async_trait]
impl Backend for HubPath {
    async fn list(&self, lister: &Lister<'_>, mut filter: Filter) -> Result<Tree, SourceFailure> {
        let (described, _) =
            get_json::<Revision>(lister, self, api(self, "revision", &self.revision)?).await?;
        let sha = described.sha;
        let checked = described.format.check(&sha);
        checked.map_err(|why| why.failure(&lister.subject))?;
        let given_id = match &*self.org {
            NO_ORGANIZATION => self.name.clone(),
            org => format!("{org}/{}", self.name),
        };
        let is_id = |id: &String| {
            id.split_once('/')
                .is_some_and(|(org, name)| is_name(org) && is_name(name))
        };
        let text = |value: Value| value.as_str().unwrap_or_default().to_owned();
        let mut tree = CommitTree::default();
        (tree.repo, tree.commit) = (
            described.id.filter(is_id).unwrap_or(given_id.clone()),
            sha.clone(),
        );
        (tree.pipeline_tag, tree.library_name) = (text(described.pipeline_tag), text(described.library_name));
        let (mut entries, commit_files) = entries(self, lister, &mut tree, &mut filter).await?;
        tree.files.sort_by(|a, b| a.path.cmp(&b.path));
        // The masters keep a commit's first listing, and may reuse it for a node with trusted keys. So note which files
        // the signature ignores, even if this listing does not need it.
        let bundle = tree.files.iter().find(|file| file.path == SIGNATURE_FILE);
        if let Some(file) = bundle.filter(|_| !filter.is_signature(SIGNATURE_FILE)) {
            let url = self.file(&sha, SIGNATURE_FILE).url();
            let read = signed::read(lister, url.as_str(), file.size_bytes);
            if let Some(signature) = read.await.ok().and_then(|bytes| Signature::parse(&bytes).ok()) {
                signed::note_ignored(&mut tree, &signature);
            }
        }
        // Resolving the shards' links while their index is read saves a round trip. If that fails here, the read tries
        // again.
        let shards = entries
            .iter()
            .filter(|entry| !lister.names_only && filter.expects_shard(&entry.path));
        let links = shards.take(selection::CONCURRENT_READS).map(|entry| {
            let shard = self.file(&sha, &entry.path);
            async move {
                let target = shared_download(&shard, lister).await.ok()?;
                let _slot = lister.fetcher.slot(&lister.connections).await;
                lister.fetcher.resolve(&lister.subject, &target).await.ok()
            }
        });
        let links = join_all(links).then(|_| std::future::pending());
        let warnings = tokio::select! {
            biased;
            warnings = selection::select(lister, filter, &mut entries) => warnings?,
            never = links => never,
        };
        // Anyone can list a gated repository. Fail now if this node cannot download from it, unless reading a file's
        // header has already proved that it can.
        let largest = entries.iter().max_by_key(|entry| entry.size_bytes);
        let was_read = |entry: &&Entry| {
            !lister.names_only
                && !Declarations::default()
                    .headers(&[(&entry.path, entry.size_bytes)])
                    .is_empty()
        };
        if let Some(largest) = largest.filter(|entry| !was_read(entry)) {
            let target = download(&self.file(&sha, &largest.path), lister.allow).await?;
            requests::first_byte(lister, &target).await?;
        }
        let name = Some(short_ref(&self.revision)).filter(|name| !abbreviates(name, &sha));
        Ok(Tree {
            provider: HUB_PROVIDER,
            model_id: given_id,
            whole: Some((sha.clone(), commit_files)),
            entries,
            warnings,
            commit: Some((tree, name.map(str::to_owned))),
            ..Tree::default()
        })
    }

    async fn read(
        &self,
        lister: &Lister<'_>,
        file: &SourceFile,
        range: Range<u64>,
    ) -> Result<Bytes, SourceFailure> {
        let target = shared_download(self, lister).await?;
        requests::read_range(lister, file, range, &*target).await
    }

    async fn fetch(&self, context: &Arc<Context>, file: &Arc<SourceFile>) -> Result<(), TaskFailure> {
        let target = download(self, &context.allow).await?;
        downloader::fetch(context, file, &target).await
    }
}

/// One page of the hub's API, and the link to the next.
async fn get_json<T: DeserializeOwned + Send>(
    lister: &Lister<'_>,
    repository: &HubPath,
    url: Url,
) -> Result<(T, Option<Url>), SourceFailure> {
    let (target, no_headers) = (target(url, repository, lister.allow).await?, HeaderMap::new());
    let (body, next) = retrying(lister, || async {
        let response = lister.fetcher.get(&lister.subject, &target, &no_headers).await?;
        let next = next_link(&response);
        let body = http::read_all(response, MAX_PAGE_BYTES, lister.config.no_progress_timeout);
        Ok((body.await.map_err(RequestError::transient)?, next))
    })
    .await?;
    let what = "does not respond like a Hugging Face hub (check HF_ENDPOINT)";
    let page = serde_json::from_slice(&body).map_err(|_| protocol(&lister.subject, what))?;
    Ok((page, next))
}

fn next_link(response: &Response) -> Option<Url> {
    let headers = response
        .headers()
        .get_all(LINK)
        .iter()
        .filter_map(|value| value.to_str().ok());
    let mut links = headers
        .flat_map(|value| value.split('<'))
        .filter_map(|link| link.split_once('>'));
    let (link, _) = links.find(|(_, parameters)| parameters.replace(['"', ' '], "").contains("rel=next"))?;
    response.url().join(link).ok()
}
