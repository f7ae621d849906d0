//! Model repositories on a Hugging Face hub.

mod path;

pub(super) use path::{HubPath, is_name};

use super::{
    AllowList, Location,
    allow::append,
    backend::{Lister, Source, SourceError, Tree},
    context::{Context, SourceFile},
    http::{self, Endpoint, Target, Trouble, protocol, retrying},
    limits, listing,
};
use async_trait::async_trait;
use mooncake_files::{Entry, Filter};
use mooncake_proto::manifest::Checksum;
use reqwest::{
    Response,
    header::{HeaderMap, HeaderValue, LINK},
};
use serde::{Deserialize, de::DeserializeOwned};
use std::sync::Arc;
use url::Url;

const DEFAULT_ENDPOINT: &str = "https://huggingface.co";

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.trim().is_empty())
}

fn misconfigured(cause: &str) -> SourceError {
    SourceError::Config {
        scheme: "hf",
        variables: "HF_*",
        cause: cause.into(),
    }
}

fn endpoint() -> Result<Url, SourceError> {
    Url::parse(variable("HF_ENDPOINT").as_deref().unwrap_or(DEFAULT_ENDPOINT))
        .ok()
        .filter(|url| matches!(url.scheme(), "http" | "https"))
        .ok_or_else(|| misconfigured("HF_ENDPOINT is not an http:// or https:// URL"))
}

/// A request to the hub with this node's token. The token file is read each time, so that it can be rotated.
async fn target(url: Url) -> Result<Target, SourceError> {
    let token = match (variable("HF_TOKEN"), variable("HF_TOKEN_PATH")) {
        (Some(token), _) => token,
        (None, Some(path)) => tokio::fs::read_to_string(path)
            .await
            .map_err(|e| misconfigured(&format!("cannot read HF_TOKEN_PATH: {e}")))?,
        (None, None) => return Ok(Target::hub(url, None)),
    };
    let mut header = HeaderValue::from_str(&format!("Bearer {}", token.trim()))
        .map_err(|_| misconfigured("the token contains a control character"))?;
    header.set_sensitive(true);
    Ok(Target::hub(url, Some(header)))
}

/// Rewrites a hub's web URL as `hf://` if the allow list covers that. When `listing`, also rewrites those that
/// could not be downloaded as plain files, so that the refusal names the form to allow.
pub(super) fn recognize(location: Location, allow: &AllowList, listing: bool) -> Location {
    let Location::Url(url) = &location else {
        return location;
    };
    let path = match endpoint() {
        Ok(endpoint) if endpoint.origin() == url.origin() => url
            .path()
            .strip_prefix(endpoint.path().trim_end_matches('/'))
            .filter(|rest| rest.starts_with('/')),
        _ => matches!(
            (url.scheme(), url.host_str()),
            (
                "http" | "https",
                Some("huggingface.co" | "www.huggingface.co" | "hf.co")
            )
        )
        .then(|| url.path()),
    };
    let plain_file = allow.allows_url(url) && url.path().contains("/resolve/");
    match path.and_then(HubPath::from_web).map(|hub| hub.url()) {
        Some(hub) if allow.allows_url(&hub) || (listing && !plain_file) => Location::Url(hub),
        _ => location,
    }
}

/// The error code and advice for a refusal by the hub.
pub(super) fn explain(response: &Response, has_token: bool) -> Option<(&'static str, &'static str)> {
    let code = response
        .headers()
        .get("x-error-code")
        .and_then(|code| code.to_str().ok());
    Some(match (response.status().as_u16(), code, has_token) {
        (401 | 403, Some("GatedRepo"), false) => (
            "source_forbidden",
            "the repository is gated. Accept its terms on the hub, then set HF_TOKEN on this node",
        ),
        (401 | 403, Some("GatedRepo"), true) => (
            "source_forbidden",
            "the repository is gated and this node's HF_TOKEN has no access. Accept its terms on the hub with that account",
        ),
        (404, Some("RevisionNotFound"), _) => (
            "source_not_found",
            "no such branch, tag or commit. Check the revision",
        ),
        (404, Some("EntryNotFound"), _) => (
            "source_not_found",
            "this revision has no such file. Check the path",
        ),
        // The hub does not tell anonymous callers whether a repository exists.
        (401, _, false) | (404, ..) => (
            "source_not_found",
            "the repository does not exist or is private. Check its name, and HF_TOKEN on this node",
        ),
        (401 | 403, ..) => (
            "source_forbidden",
            "access was denied. Check the repository's name, and HF_TOKEN on this node",
        ),
        _ => return None,
    })
}

#[derive(Deserialize)]
struct Revision {
    sha: String,
}

#[derive(Deserialize)]
struct TreeEntry {
    r#type: String,
    path: String,
    #[serde(default)]
    size: u64,
    oid: String,
    lfs: Option<Lfs>,
}

#[derive(Deserialize)]
struct Lfs {
    oid: String,
}

impl HubPath {
    fn api(&self, resource: &str, revision: &str) -> Result<Url, SourceError> {
        Ok(append(
            &endpoint()?,
            ["api", "models", &self.org, &self.name, resource, revision],
        ))
    }

    async fn download(&self) -> Result<Target, SourceError> {
        let repository = [&self.org, &self.name, "resolve", &self.revision];
        let url = append(&endpoint()?, repository.into_iter().chain(self.path.split('/')));
        target(url).await
    }

    fn file(&self, commit: &str, path: &str) -> Self {
        Self {
            revision: commit.into(),
            path: path.into(),
            ..self.clone()
        }
    }

    /// The selected files, and whether they are all that the commit has.
    async fn entries(
        &self,
        lister: &Lister<'_>,
        commit: &str,
        filter: &mut Filter,
    ) -> Result<(Vec<Entry>, bool), SourceError> {
        let mut url = self.api("tree", commit)?;
        url.set_query(Some("recursive=true&expand=false"));
        let (mut entries, mut complete) = (Vec::new(), true);
        for _ in 0..limits::MAX_PAGES {
            let (page, next) = get_json::<Vec<TreeEntry>>(lister, url.clone()).await?;
            for file in page.into_iter().filter(|entry| entry.r#type == "file") {
                if !(std::path::Path::new(&file.path).starts_with(&self.path) && filter.accept(&file.path)?) {
                    complete = false;
                    continue;
                }
                entries.push(Entry {
                    url: self.file(commit, &file.path).url().into(),
                    path: file.path,
                    size_bytes: file.size,
                    // The blob id of an LFS file is that of its pointer.
                    checksum: Some(match file.lfs {
                        Some(lfs) => format!("sha256:{}", lfs.oid),
                        None => format!("{}{}", Checksum::GIT_BLOB_PREFIX, file.oid),
                    }),
                });
            }
            // Only the cursor is taken: a mirror may link to another host, which must not get the token.
            match next {
                Some(next) => url.set_query(next.query()),
                None => return Ok((entries, complete)),
            }
        }
        Err(SourceError::TooManyPages)
    }
}

#[async_trait]
impl Source for HubPath {
    async fn list(&self, lister: &Lister<'_>, mut filter: Filter) -> Result<Tree, SourceError> {
        let (Revision { sha }, _) = get_json(lister, self.api("revision", &self.revision)?).await?;
        if sha.len() != 40 || !sha.bytes().all(|b| b.is_ascii_hexdigit()) {
            return Err(protocol(&lister.subject, "reports a commit id that is not 40 hex digits").into());
        }
        let (entries, complete) = self.entries(lister, &sha, &mut filter).await?;
        let warnings = listing::warnings(filter, &entries)?;
        // Anyone can list a gated repository. Fail now if this node cannot download from it.
        if let Some(largest) = entries.iter().max_by_key(|entry| entry.size_bytes) {
            let (target, range) = (
                self.file(&sha, &largest.path).download().await?,
                http::range_header(0, 0),
            );
            retrying(lister, || lister.fetcher.get(&lister.subject, &target, &range)).await?;
        }
        let revision = if complete {
            sha
        } else {
            format!("{sha}-{}", listing::fingerprint("", &entries))
        };
        Ok(Tree {
            provider: "huggingface",
            model_id: format!("{}/{}", self.org, self.name),
            revision: Some(revision),
            entries,
            warnings,
        })
    }

    async fn fetch(&self, context: &Arc<Context>, file: &Arc<SourceFile>) -> Result<(), SourceError> {
        let target = self.download().await?;
        Ok(http::fetch(context, file, Endpoint::Web(&target)).await?)
    }
}

/// One page of the hub's API, and the link to the next.
async fn get_json<T: DeserializeOwned + Send>(
    lister: &Lister<'_>,
    url: Url,
) -> Result<(T, Option<Url>), SourceError> {
    let target = target(url).await?;
    let page = retrying(lister, || async {
        let response = lister
            .fetcher
            .get(&lister.subject, &target, &HeaderMap::new())
            .await?;
        let next = next_link(&response);
        let body = http::read_all(
            response,
            limits::MAX_PAGE_BYTES,
            lister.config.no_progress_timeout,
        )
        .await
        .map_err(Trouble::transient)?;
        let page = serde_json::from_slice(&body).map_err(|_| {
            protocol(
                &lister.subject,
                "does not respond like a Hugging Face hub (check HF_ENDPOINT)",
            )
        })?;
        Ok((page, next))
    });
    Ok(page.await?)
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
