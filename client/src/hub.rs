//! The download API of the Hugging Face hub, served from the staged models.
//!
//! No byte of a model is sent before the model is staged. Clients resume a broken download without checking its
//! hash, so a byte that was sent early and failed its checksum later would stay in their file. A request that waits
//! for a pull or a pin is kept alive instead, in a way that its client accepts.

mod connection;
mod file;
mod hashes;
mod listing;
mod offer;
mod pinned;
mod pull;
mod reply;
mod route;

pub(crate) use connection::fuzz as fuzz_requests;

use crate::{
    access_log::AccessLog,
    catalog::Publisher,
    executor::Reports,
    policy::{Caller, Denial},
    session::Leader,
    store::Store,
};
use axum::http::{Method, Request, StatusCode};
use bytes::Bytes;
use futures_util::future::join_all;
use hashes::{Hashes, Pending};
use listing::{Listing, Part};
use mooncake_proto::{
    api::{CommitTree, TreeFile},
    http::Connection,
    manifest::SIGNATURE_FILE,
    names::Entry,
    pb::session::PullKind,
};
use mooncake_runtime::task::spawn_blocking;
use offer::{Missing, Offer};
use parking_lot::Mutex;
use pull::Pull;
use reply::Reply;
use route::{Resource, Route};
use serde_json::json;
use std::{io, sync::Arc, time::Duration};
use tokio::{
    sync::Semaphore,
    time::{timeout, timeout_at},
};

pub(crate) fn blocking_calls(limits: &crate::budget::Limits) -> usize {
    limits.hub_threads() + hashes::BLOCKING_CALLS * limits.scale
}

/// How long a listing waits for optional hashes, counted from the start of the version's hashing.
const HASH_WAIT: Duration = Duration::from_secs(2);
/// How long a request waits for the repair of a damaged copy.
const REPAIR_WAIT: Duration = Duration::from_secs(30);
/// How long a request waits for the reread of a changed file, which spares its client a response that ends early.
const REREAD_WAIT: Duration = Duration::from_secs(3);
/// How long a request waits for a commit's listing if it can be served without one.
const OPTIONAL_WAIT: Duration = Duration::from_secs(5);
/// The maximum number of pulls for one request. One may not be enough: a pull that the request joined may bring other
/// files, and eviction may remove files again.
const MAX_PULL_ROUNDS: usize = 4;

pub(crate) struct Hub {
    store: Store,
    publisher: Arc<Publisher>,
    leader: Leader,
    reports: Arc<Reports>,
    pull_through: bool,
    access_log: AccessLog,
    pulls: Mutex<pull::Pulls>,
    hashes: Arc<Hashes>,
    threads: Arc<Semaphore>,
}

impl Hub {
    /// Creates the endpoint, and loads the stored hashes. Blocking.
    pub(crate) fn new(
        store: Store,
        publisher: Arc<Publisher>,
        leader: Leader,
        reports: Arc<Reports>,
        pull_through: bool,
        access_log: AccessLog,
    ) -> Arc<Self> {
        Arc::new(Self {
            hashes: Hashes::open(store.clone()),
            threads: Arc::new(Semaphore::new(store.resources().limits.hub_threads())),
            store,
            publisher,
            leader,
            reports,
            pull_through,
            access_log,
            pulls: Mutex::default(),
        })
    }

    async fn handle(
        self: &Arc<Self>,
        connection: &Connection,
        request: &Request<Bytes>,
    ) -> Result<Reply, Reply> {
        let caller = self.authenticate(connection, request)?;
        let route = Route::parse(request)?;
        if matches!(route.resource, Resource::WhoAmI) {
            let token = json!({"displayName": "mooncake", "role": "read"});
            let auth = json!({"type": "access_token", "accessToken": token});
            return Ok(Reply::json(
                &json!({"type": "user", "name": "mooncake", "orgs": [], "auth": auth}),
            ));
        }
        self.check_scope(&caller, &route.repo)?;
        let reply = match &route.resource {
            Resource::Refs | Resource::AuthCheck => self.repository(&route, &caller).await?,
            Resource::File(path) => {
                self.file(self.offer(&route, &caller).await?, path, request)
                    .await?
            }
            _ => {
                self.list(self.offer(&route, &caller).await?, route.resource, request)
                    .await?
            }
        };
        // Check access again, because the token may have been revoked, or the repository renamed, during a pull.
        self.check_scope(&self.authenticate(connection, request)?, &route.repo)?;
        if let (reply::Body::File(file), &Method::GET) = (&reply.body, request.method()) {
            self.access_log.record(&caller, connection.peer, file.download());
        }
        Ok(reply)
    }

    /// Fails if the repository is outside the caller's scope. The response does not reveal whether the node has it.
    fn check_scope(&self, caller: &Caller, repo: &str) -> Result<(), Reply> {
        let catalog = self.publisher.catalog().borrow().clone();
        let is_visible = || {
            let names = catalog.names(repo);
            caller.sees(repo)
                && names.repository.is_none_or(|known| caller.sees(&known.id))
                && names.versions().all(|entry| caller.sees(&entry.model.model_id))
        };
        match caller.scope.is_none() || is_visible() {
            true => Ok(()),
            false => Err(Reply::not_found(
                "RepoNotFound",
                "this repository is outside the token's scope. Use another token",
            )),
        }
    }

    fn authenticate(&self, connection: &Connection, request: &Request<Bytes>) -> Result<Caller, Reply> {
        let caller = self.leader.policy.authenticate(connection, request.headers());
        caller.map_err(|denial| match denial {
            Denial::Forbidden(cause) => Reply::denied(StatusCode::FORBIDDEN, cause),
            Denial::Unauthenticated(cause) => {
                let message = format!("{cause}. HF_TOKEN must be a Mooncake token");
                Reply::denied(StatusCode::UNAUTHORIZED, message).header("www-authenticate", "Bearer")
            }
        })
    }

    /// Handles the routes that name no revision. They work even for a repository that has no `main` on this node.
    async fn repository(self: &Arc<Self>, route: &Route, caller: &Caller) -> Result<Reply, Reply> {
        let main = self.offer(route, caller).await;
        let catalog = self.publisher.catalog().borrow().clone();
        let names = catalog.names(&route.repo);
        let main = match main {
            Err(refusal) if names.versions().next().is_none() => return Err(refusal),
            main => main.ok().map(|offer| offer.commit),
        };
        Ok(match route.resource {
            Resource::Refs => listing::refs(&names, main.as_deref()),
            _ => Reply::json(&json!({})),
        })
    }

    /// Resolves the route's revision: locally if this node has the commit that it names, and otherwise through the
    /// leader.
    async fn offer(self: &Arc<Self>, route: &Route, caller: &Caller) -> Result<Offer, Reply> {
        let (repo, revision) = (route.repo.as_str(), route.revision.as_str());
        let mut offer = Offer {
            repo: repo.into(),
            may_pull: self.pull_through && caller.may_operate,
            caller: caller.clone(),
            ..Offer::default()
        };
        self.refresh(&mut offer, revision).await?;
        let (pull, is_here) = (
            Pull::new(caller, repo, revision, PullKind::Tree, None),
            !offer.versions.is_empty(),
        );
        let mut failed_pull = None;
        if offer.may_pull && (!is_here || (offer.is_fallback && self.is_promising(&pull))) {
            let catalog = self.publisher.catalog();
            let has_keys = self.publisher.verifier().is_some();
            let is_staged = || {
                catalog
                    .borrow()
                    .names(repo)
                    .resolve(revision)
                    .is_some_and(|commit| !(commit.is_fallback || (has_keys && commit.lacks_weights())))
            };
            match self.pull(pull, is_staged).await {
                Ok(Some(tree)) if !is_here || self.would_stage(caller, &tree).await => {
                    offer = Offer {
                        may_pull: true,
                        caller: caller.clone(),
                        ..Offer::default()
                    };
                    offer.set_tree(tree.clone());
                    self.refresh(&mut offer, &tree.commit).await?;
                }
                Err(refusal) if !is_here => failed_pull = Some(refusal),
                _ => self.refresh(&mut offer, revision).await?,
            }
        }
        let catalog = self.publisher.catalog();
        let resolves = || catalog.borrow().names(repo).resolve(revision).is_some();
        if offer.commit.is_empty() && self.await_pin(caller, repo, revision, None, resolves).await? {
            self.refresh(&mut offer, revision).await?;
        }
        if !offer.commit.is_empty() {
            return Ok(offer);
        }
        if let Some(refusal) = failed_pull {
            return Err(refusal);
        }
        let subject = format!("{repo:?} at {revision:?} is not staged on this node");
        if self.pull_through && !offer.may_pull {
            let message = format!("{subject}, and pulling it needs a token with the operate role");
            return Err(Reply::denied(StatusCode::FORBIDDEN, message));
        }
        let is_known = self
            .publisher
            .catalog()
            .borrow()
            .names(repo)
            .versions()
            .next()
            .is_some();
        let code = if is_known {
            "RevisionNotFound"
        } else {
            "RepoNotFound"
        };
        Err(Reply::not_found(
            code,
            format!("{subject}. Distribute or pin it first"),
        ))
    }

    /// Whether the node's trusted keys accept the commit's signature. A node without keys can move a name to a commit
    /// that these keys refuse, and this node must then keep serving the version that it has.
    async fn would_stage(self: &Arc<Self>, caller: &Caller, tree: &Arc<CommitTree>) -> bool {
        let (Some(verifier), signature) = (self.publisher.verifier(), tree.file(SIGNATURE_FILE)) else {
            return true;
        };
        let subset = || {
            let catalog = self.publisher.catalog().borrow().clone();
            let versions = catalog.names(&tree.repo).resolve(&tree.commit)?.versions;
            let mut copies = versions.iter().filter_map(|entry| self.store.find(&entry.model));
            copies.find(|copy| {
                copy.manifest()
                    .files
                    .iter()
                    .any(|file| file.path == SIGNATURE_FILE)
            })
        };
        let pull = Pull::new(caller, &tree.repo, &tree.commit, PullKind::File, signature);
        if signature.is_some() && subset().is_none() && self.is_promising(&pull) {
            let _ = timeout(OPTIONAL_WAIT, self.pull(pull, || subset().is_some())).await;
            let publisher = self.publisher.clone();
            let _ = self.blocking(move || publisher.catch_up()).await;
        }
        match subset() {
            Some(subset) => verifier.covers(&subset, tree.clone()).await,
            None => false,
        }
    }

    /// Looks for the revision among the versions that the node has now.
    async fn refresh(&self, offer: &mut Offer, revision: &str) -> Result<(), Reply> {
        let publisher = self.publisher.clone();
        self.blocking(move || publisher.catch_up())
            .await
            .map_err(Reply::unavailable)?;
        let catalog = self.publisher.catalog().borrow().clone();
        let names = catalog.names(&offer.repo);
        (offer.versions, offer.is_whole, offer.is_presumed_whole) = (Vec::new(), false, false);
        // An earlier commit that is complete is better than one whose weights cannot be pulled now, or may be refused.
        let can_pull =
            offer.may_pull && self.leader.pulls.is_connected() && self.publisher.verifier().is_none();
        let found = names.resolve(revision);
        let earlier = found
            .as_ref()
            .filter(|commit| (!can_pull || commit.is_whole()) && commit.lacks_weights())
            .and_then(|_| catalog.names(&offer.repo).loadable().resolve(revision));
        let has_named = found
            .as_ref()
            .is_some_and(|commit| commit.is_whole() && !commit.is_fallback);
        if let Some(commit) = earlier.or(found) {
            offer.set_local(&commit);
            offer.is_fallback &= !has_named;
            let id = names
                .repository
                .map_or(&commit.versions[0].model.model_id, |known| &known.id);
            offer.repo.clone_from(id);
        }
        Ok(())
    }

    /// Adds the listing of a commit of which this node may have only some files.
    async fn add_tree(self: &Arc<Self>, offer: &mut Offer) -> Result<(), Reply> {
        if offer.tree.is_none() && (!offer.is_whole || offer.is_presumed_whole) {
            self.find_tree(offer).await?;
        }
        if offer.is_presumed_whole {
            let copies = Vec::from_iter(
                offer
                    .versions
                    .iter()
                    .filter_map(|entry| self.store.find(&entry.model)),
            );
            let files = copies.iter().flat_map(|copy| &copy.manifest().files);
            offer.confirm(&files.map(|file| &*file.path).collect());
        }
        Ok(())
    }

    /// Sets the commit's listing, if it is stored or worth asking the leader for.
    async fn find_tree(self: &Arc<Self>, offer: &mut Offer) -> Result<(), Reply> {
        let (publisher, repo, commit) = (self.publisher.clone(), offer.repo.clone(), offer.commit.clone());
        offer.tree = self
            .blocking(move || publisher.trees.get(&repo, &commit))
            .await
            .map_err(Reply::unavailable)?;
        let kind = if offer.may_pull {
            PullKind::Tree
        } else {
            PullKind::StoredTree
        };
        let pull = Pull::new(&offer.caller, &offer.repo, &offer.commit, kind, None);
        let has_names = self
            .leader
            .policy
            .current()
            .is_some_and(|policy| policy.has_names);
        if offer.tree.is_some() || !has_names {
            return Ok(());
        }
        if offer.needs_tree() {
            offer.tree = self.pull(pull, || false).await?;
        } else if (offer.may_pull || !offer.has_weights()) && self.is_promising(&pull) {
            let tree = timeout(OPTIONAL_WAIT, self.pull(pull, || false)).await;
            offer.tree = tree.ok().and_then(Result::ok).flatten();
        }
        Ok(())
    }

    /// The versions that are still in the store. Blocking.
    fn parts(&self, versions: &[Entry]) -> Vec<Part> {
        let part = |entry: &Entry| {
            let copy = self.store.find(&entry.model).filter(|copy| copy.is_published())?;
            let root = copy.published_seal()?.root.to_string();
            Some(Part { copy, root })
        };
        versions.iter().filter_map(part).collect()
    }

    async fn list(
        self: &Arc<Self>,
        mut offer: Offer,
        resource: Resource,
        request: &Request<Bytes>,
    ) -> Result<Reply, Reply> {
        self.add_tree(&mut offer).await?;
        let pull = Pull::new(
            &offer.caller,
            &offer.repo,
            &offer.commit,
            PullKind::OutageTree,
            None,
        );
        if offer.may_pull
            && offer.listed_tree().is_some_and(|tree| !tree.is_partial)
            && self.is_promising(&pull)
            && let Ok(Ok(Some(tree))) = timeout(OPTIONAL_WAIT, self.pull(pull, || false)).await
        {
            offer.tree = Some(tree);
        }
        let (hub, expand) = (self.clone(), route::expands(request));
        let agent = connection::agent(request);
        // An engine that uses the library should not wait for hashes that it ignores. The library's CLI needs them to
        // verify files.
        let is_library = agent.contains("hf_hub/") && !agent.contains("huggingface-cli");
        let needs_hashes = matches!(resource, Resource::Tree { .. } | Resource::Paths(_)) && !is_library;
        self.await_hashes(&offer, needs_hashes).await?;
        let reply = self.blocking(move || {
            let parts = hub.parts(&offer.versions);
            if parts.len() < offer.versions.len() && offer.listed_tree().is_none() {
                return Reply::unavailable("a copy was removed meanwhile. Try again");
            }
            // Count the listing as a use, because a client that has the files in its own cache requests nothing else.
            parts.iter().for_each(|part| part.copy.note_use());
            let mut listing = Listing::new(&offer, &parts, &hub.hashes);
            if needs_hashes && listing.lacks_hashes() {
                return Reply::unavailable("this node's copy is damaged or has just changed. Try again");
            }
            listing.expand = expand;
            listing.is_provisional =
                agent.contains("hf_hub/") && (offer.is_partial() || listing.lacks_hashes());
            let reply = match resource {
                Resource::Tree { dir, recursive } => listing.tree(&dir, recursive),
                Resource::Paths(paths) => listing.paths(&paths),
                _ => listing.info(&offer, &parts),
            };
            reply.header("x-repo-commit", &offer.commit)
        });
        reply.await.map_err(Reply::unavailable)
    }

    /// Starts hashing the files that have no digest. Waits for the result if it is `required`, and otherwise only
    /// briefly.
    async fn await_hashes(self: &Arc<Self>, offer: &Offer, required: bool) -> Result<(), Reply> {
        let (hub, versions) = (self.clone(), offer.versions.clone());
        let start = move || {
            Vec::from_iter(
                hub.parts(&versions)
                    .iter()
                    .filter_map(|part| hub.hashes.compute(&part.copy)),
            )
        };
        let wait = async |pending: Pending| match required {
            true => pending.finished().await,
            false => drop(timeout_at(pending.started + HASH_WAIT, pending.finished()).await),
        };
        join_all(
            self.blocking(start)
                .await
                .map_err(Reply::unavailable)?
                .into_iter()
                .map(wait),
        )
        .await;
        Ok(())
    }

    async fn file(
        self: &Arc<Self>,
        mut offer: Offer,
        path: &str,
        request: &Request<Bytes>,
    ) -> Result<Reply, Reply> {
        let (repo, commit) = (offer.repo.clone(), offer.commit.clone());
        let catalog = self.publisher.catalog();
        let has_file = |entry: &Entry| {
            let copy = self.store.find(&entry.model);
            copy.is_some_and(|copy| copy.manifest().files.iter().any(|file| file.path == path))
        };
        let is_staged = || {
            let catalog = catalog.borrow().clone();
            let found = catalog.names(&repo).resolve(&commit);
            found.is_some_and(|found| {
                found
                    .versions
                    .into_iter()
                    .any(|entry| entry.intact && has_file(entry))
            })
        };
        for _ in 0..MAX_PULL_ROUNDS {
            let holders = offer.versions.iter().filter(|entry| has_file(entry));
            match holders.min_by_key(|entry| !entry.intact).cloned() {
                Some(entry) if entry.intact => {
                    if let Some(reply) = self.open(entry, path, request).await? {
                        return Ok(reply.header("x-repo-commit", commit));
                    }
                }
                // The cluster does not repair the only copy of a pulled version, which it may evict anyway. So pull the
                // file again.
                Some(entry) if offer.may_pull && entry.is_pulled() => {
                    let file = TreeFile {
                        path: path.into(),
                        size_bytes: u64::MAX,
                        checksum: String::new(),
                    };
                    self.pull(
                        Pull::new(&offer.caller, &repo, &commit, PullKind::File, Some(&file)),
                        is_staged,
                    )
                    .await?;
                }
                Some(_) => {
                    let mut changes = catalog.clone();
                    let repaired = async { while !is_staged() && changes.changed().await.is_ok() {} };
                    if timeout(REPAIR_WAIT, repaired).await.is_err() {
                        break;
                    }
                }
                None => {
                    self.add_tree(&mut offer).await?;
                    let has_waited = matches!(offer.missing(path), Missing::NotStaged | Missing::Refused)
                        && self
                            .await_pin(&offer.caller, &repo, &commit, Some(path), is_staged)
                            .await?;
                    if !has_waited && let Some(reply) = self.fetch(&offer, path, request, is_staged).await? {
                        return Ok(reply);
                    }
                }
            }
            self.refresh(&mut offer, &commit).await?;
        }
        Err(Reply::unavailable(format!(
            "this node's copy of {repo:?} is damaged or was removed. See `mooncakectl jobs list`"
        )))
    }

    /// Builds the response for a file of a staged version. `None` if the copy is gone or damaged.
    async fn open(
        self: &Arc<Self>,
        entry: Entry,
        path: &str,
        request: &Request<Bytes>,
    ) -> Result<Option<Reply>, Reply> {
        let (hub, path, headers) = (self.clone(), path.to_owned(), request.headers().clone());
        let look = self.blocking(move || {
            let part = hub.parts(&[entry]).pop()?;
            let index = part.find(&path)?;
            // Ignore an error here, because opening the file reports it.
            let reread = part.copy.check_file(index).unwrap_or_default();
            Some((part, index, reread))
        });
        let Some((part, index, reread)) = look.await.map_err(Reply::unavailable)? else {
            return Ok(None);
        };
        if let Some(ticket) = reread {
            let checked = part.copy.checked(ticket, |_| !part.copy.has_wrong_file());
            let _ = tokio::time::timeout(REREAD_WAIT, checked).await;
        }
        let hashes = self.hashes.clone();
        let reply = self.blocking(move || {
            part.copy.seal_if_whole()?;
            file::reply(&part, index, hashes.get(&part.copy, index), &headers)
        });
        reply.await.map_err(Reply::unavailable)
    }

    /// Handles a request for a file that the node lacks. Returns `None` once the file has been pulled.
    async fn fetch(
        self: &Arc<Self>,
        offer: &Offer,
        path: &str,
        request: &Request<Bytes>,
        is_staged: impl Fn() -> bool,
    ) -> Result<Option<Reply>, Reply> {
        // This response omits the commit header, so that clients do not cache the file's absence.
        let not_staged = || {
            let message =
                format!("{path:?} is not among the files of this commit that are staged on this node");
            Reply::not_found("EntryNotFound", message)
        };
        match offer.missing(path) {
            Missing::Absent => Err(Reply::no_entry(path).header("x-repo-commit", &offer.commit)),
            Missing::NotStaged => Err(not_staged()),
            Missing::Refused => Err(Reply::denied(
                StatusCode::FORBIDDEN,
                format!(
                    "{path:?} is not on this node. Pulling it needs --hub-pull-through and the operate role"
                ),
            )),
            Missing::Pull { file, is_listed } => {
                // A `HEAD` request only asks whether the file exists and how large it is, so respond without pulling
                // it.
                if let Some(reply) =
                    file::preview(file).filter(|_| is_listed && request.method() == Method::HEAD)
                {
                    return Ok(Some(reply.header("x-repo-commit", &offer.commit)));
                }
                let pull = Pull::new(
                    &offer.caller,
                    &offer.repo,
                    &offer.commit,
                    PullKind::File,
                    Some(file),
                );
                if !is_listed && !self.is_promising(&pull) {
                    return Err(not_staged());
                }
                let pulled = self.pull(pull, is_staged).await;
                pulled
                    .map(|_| None)
                    .map_err(|refusal| if is_listed { refusal } else { not_staged() })
            }
        }
    }

    /// Runs `work` on a blocking thread. It keeps its thread slot until it ends, even if the caller is gone.
    async fn blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        let slot = self.threads.clone().acquire_owned().await;
        let task = spawn_blocking(move || {
            let _slot = slot;
            work()
        });
        Ok(task.await?)
    }
}
