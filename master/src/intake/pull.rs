//! Pull-through: resolves a name for a node, and stages the files that an engine asks it for.
//!
//! The cluster comes first, for names and for bytes. The hub is asked once for each name, and its response is recorded.
//! Each node gets its own job, and jobs for the same files share one download.

mod plan;

use super::{
    Identity, Origin, Request, Resolved, SeedChoice, create_job,
    listing::{self, ListError, Seeding},
    name::Name,
};
use crate::{
    caller::{Access, Caller},
    context::MasterContext,
    leader::CallError,
    placement::is_available,
    problem::ApiError,
    proposals::put_blob,
    stored_errors::is_signature_refusal,
    work::at_most,
};
use mooncake_model_files::awaited::{Key, Waiter};
use mooncake_proto::{
    MAX_SESSION_FRAME_BYTES,
    api::{CommitTree, ListSource, PlacementState, ProblemCode, Role, TreeFile},
    digest::Digest,
    failure::Code,
    ids::{JobId, MAX_MODEL_COMPONENT_BYTES, ModelRef, NodeId},
    names::{abbreviates, short_ref},
    pb::session::{self as pb, PullKind},
    pb::session::{master_frame, request},
};
use mooncake_state::{Cause, Purpose, log::Mutation};
use parking_lot::Mutex;
use plan::Found;
use std::{
    collections::HashMap,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};
use tokio::{
    sync::{OnceCell, mpsc},
    time::timeout,
};

/// A hub that takes longer than this to respond to a probe counts as down. A node waits one second longer for the
/// listing that depends on the probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);
const PROBE_TTL: Duration = Duration::from_secs(15);

type SharedListing = OnceCell<Result<Arc<CommitTree>, pb::Failure>>;

/// The running listings and recent probes of the hub, by source, so that concurrent pulls share them.
#[derive(Default)]
pub(crate) struct Listings {
    running: Mutex<HashMap<String, Weak<SharedListing>>>,
    probes: Mutex<HashMap<String, Probe>>,
}

/// When a probe of the hub started, and whether the hub responded.
type Probe = (Instant, Arc<OnceCell<bool>>);

impl Listings {
    fn share_probe(&self, source: &str) -> Arc<OnceCell<bool>> {
        let mut all = self.probes.lock();
        all.retain(|_, (started, _)| started.elapsed() < PROBE_TTL);
        let probe = all.entry(source.to_owned());
        probe.or_insert((Instant::now(), Arc::default())).1.clone()
    }

    fn share(&self, source: &str) -> Arc<SharedListing> {
        let mut all = self.running.lock();
        all.retain(|_, listing| listing.strong_count() > 0);
        let listing = all.get(source).and_then(Weak::upgrade).unwrap_or_default();
        all.insert(source.to_owned(), Arc::downgrade(&listing));
        listing
    }
}

/// One pull, as requested by a node.
struct Pull {
    ctx: Arc<MasterContext>,
    listings: Arc<Listings>,
    node: NodeId,
    request: pb::Pull,
    access: Access,
    frames: mpsc::Sender<master_frame::Body>,
    /// The shared listing is kept until the pull ends, so that overlapping pulls agree on the commit even if its name
    /// cannot be recorded.
    listing: Option<Arc<SharedListing>>,
}

/// Sends the responses to one request.
pub(crate) async fn serve(
    ctx: Arc<MasterContext>,
    listings: Arc<Listings>,
    node: NodeId,
    mut request: pb::Pull,
    frames: mpsc::Sender<master_frame::Body>,
) {
    if request.revision.is_empty() {
        request.revision = mooncake_proto::catalog::MAIN.into();
    }
    let mut pull = Pull {
        ctx,
        listings,
        node,
        request,
        access: Access::default(),
        frames,
        listing: None,
    };
    let mut result = pull.run().await;
    if let Err(failure) = &mut result {
        let cause = Cause::new(&failure.code, std::mem::take(&mut failure.private_detail));
        pull.access.disclose(&mut failure.message, Some(&cause));
    }
    // An error that release 0.2.0 stored has the private detail in its message.
    if let (Err(failure), Some(_)) = (&mut result, pull.access.scope()) {
        failure.message = mooncake_proto::scope::without_foreign_details(&failure.message).into();
    }
    if result.as_ref().is_err_and(|failure| {
        matches!(
            Code::parse(&failure.code),
            Some(Code::SourceForbidden | Code::SourceNotAllowed)
        )
    }) {
        crate::audit::pull_denied(&pull.ctx, pull.access.name(), &pull.request.repo, &pull.node);
    }
    let response = pb::Pulled {
        finished: true,
        failure: result.as_ref().err().cloned(),
        model: result.ok().flatten().map(Into::into),
        ..Default::default()
    };
    pull.send(response).await;
}

impl Pull {
    /// Serves the request. Returns the version that it staged, as [`Pull::stage`] does.
    async fn run(&mut self) -> Result<Option<ModelRef>, pb::Failure> {
        self.authenticate()?;
        if let Some(model) = self.request.pinned.clone() {
            self.send_tree(&self.pinned_file(model.into()).await?).await;
            return Ok(None);
        }
        let kind = self.request.kind();
        let known = self.find().await?;
        let found = match known {
            Some(found) if kind == PullKind::StoredTree => found,
            Some(found) if found.is_presumed_whole => self.confirm(found).await?,
            Some(found) if !found.is_from_hub => found,
            None if kind == PullKind::StoredTree => {
                return Err(failure(Code::SourceNotFound, "the cluster lacks it"));
            }
            known => self.ask_hub(known).await?,
        };
        self.check_name(&found.tree.repo)?;
        let found = match self.ctx.sessions.requires_signatures([&self.node]) {
            true => found.signed_only(),
            false => found,
        };
        match kind {
            PullKind::Whole => self.stage(&found.spelled(&self.request.repo), None).await,
            PullKind::File => {
                let path = (!found.is_too_large).then_some(self.request.path.as_str());
                // Stage a small file first, so that the seed copies the small files instead of downloading them again.
                if let Some(small) = path.and_then(|path| found.small_file_before(path, &self.node)) {
                    self.stage(&found, Some(small)).await?;
                }
                self.stage(&found, path).await
            }
            PullKind::Tree if found.is_too_large => self.stage(&found, None).await,
            PullKind::Tree | PullKind::StoredTree => {
                self.send_tree(&found.listing()).await;
                Ok(None)
            }
            PullKind::OutageTree => {
                if let Some(tree) = found.outage_tree()
                    && !self.is_hub_up(&found).await
                {
                    self.send_tree(&tree).await;
                }
                Ok(None)
            }
        }
    }

    /// Checks the token again, because the node's copy of the tokens may be out of date.
    fn authenticate(&mut self) -> Result<(), pb::Failure> {
        let Ok(sha256) = self.request.token_sha256[..].try_into() else {
            return Ok(());
        };
        let (ctx, is_read) = (&self.ctx, self.request.kind() == PullKind::StoredTree);
        let caller = Caller::identify(ctx, Digest::new(sha256))
            .filter(|caller| is_read || caller.role >= Role::Operate);
        let caller = caller.ok_or(failure(Code::SourceForbidden, "the token was revoked"))?;
        let validity = caller.check_validity(ctx.now_ms());
        validity.map_err(|error| failure(Code::SourceForbidden, &error.problem.detail))?;
        self.access = Access::from(&caller);
        self.check_name(&self.request.repo)
    }

    fn check_name(&self, repo: &str) -> Result<(), pb::Failure> {
        match self.access.has_name(&self.ctx.consensus.state(), repo) {
            true => Ok(()),
            false => Err(failure(
                Code::SourceForbidden,
                "the hub has renamed it to an id outside the token's scope",
            )),
        }
    }

    async fn send_tree(&self, tree: &CommitTree) {
        let json = serde_json::to_vec(tree).expect("plain data");
        for part in json.chunks(MAX_SESSION_FRAME_BYTES / 2) {
            let tree = part.to_vec().into();
            self.send(pb::Pulled {
                tree,
                ..Default::default()
            })
            .await;
        }
    }

    fn seeding(&self) -> Seeding<'_> {
        Seeding {
            named: None,
            preferred: None,
            targets: std::slice::from_ref(&self.node),
        }
    }

    async fn ask_node(&self, request: &ListSource) -> Result<listing::Listed, ListError> {
        let slots = &self.ctx.slots.pull_listings;
        listing::list(&self.ctx, request, &self.seeding(), slots, listing::PULL_TIMEOUT).await
    }

    /// Probes the hub. It is used only if the cluster could supply the files instead, because a job takes minutes to
    /// give up on a hub that is down.
    async fn is_hub_up(&self, found: &Found) -> bool {
        let mut request = ListSource::default();
        (request.request.source, request.names_only) = (found.probe().unwrap_or_default(), true);
        let probe = self.listings.share_probe(&request.request.source);
        let list = async || {
            let is_queued = listing::is_busy(&self.ctx);
            match timeout(PROBE_TIMEOUT, self.ask_node(&request)).await {
                Ok(Err(ListError::Node(_, CallError::Failed { cause, .. }))) => {
                    cause.is(Code::SignatureRefused)
                }
                Ok(_) => true,
                // A probe that timed out may have queued behind other listings, which says nothing about the hub.
                Err(_) => is_queued,
            }
        };
        *probe.get_or_init(list).await
    }

    async fn send(&self, response: pb::Pulled) {
        let id = self.request.id;
        let _ = self
            .frames
            .send(master_frame::Body::Pulled(pb::Pulled { id, ..response }))
            .await;
    }

    /// A listing with the requested file if this version of a pin has it, and otherwise with none. It names no commit, so
    /// the node does not store it.
    async fn pinned_file(&self, model: ModelRef) -> Result<CommitTree, ApiError> {
        let (state, path) = (self.ctx.consensus.state().state, self.request.path.clone());
        let list = move || {
            let version = state.pins_of(&model).find_map(|(_, pin)| pin.version(&model));
            let manifest = version.and_then(|version| state.manifest(&version.content.manifest));
            let files = manifest.into_iter().flat_map(|manifest| manifest.files);
            let listed = files.filter(|file| file.path == path).map(|file| TreeFile {
                checksum: file.checksum.to_text(),
                size_bytes: file.size_bytes,
                path: file.path,
            });
            CommitTree {
                files: listed.collect(),
                ..CommitTree::default()
            }
        };
        at_most(self.ctx.slots.large_parses.clone(), "pull", list).await
    }

    /// Resolves the requested repository and revision from what the cluster has.
    async fn find(&self) -> Result<Option<Found>, ApiError> {
        let (state, request) = (self.ctx.consensus.state().state, self.request.clone());
        let find = move || Found::in_cluster(state, &request.repo, &request.revision);
        at_most(self.ctx.slots.large_parses.clone(), "pull", find).await
    }

    /// Asks the hub to list a commit that a stored version claims to have in full. If the hub does not list it, only
    /// that version's files are served.
    async fn confirm(&mut self, known: Found) -> Result<Found, pb::Failure> {
        let found = match self.ask_hub(Some(known.clone())).await {
            Err(_) if !known.is_from_hub => known,
            other => other?,
        };
        // The node has asked only for the hub's listing. Returning a failure keeps it from asking again at every
        // request.
        if found.is_presumed_whole && self.request.kind() == PullKind::Tree && found.is_staged_on(&self.node)
        {
            return Err(failure(
                Code::SourceUnavailable,
                "the hub has not listed this commit, so only its staged files are served",
            ));
        }
        Ok(found)
    }

    /// Completes the cluster's listing from the hub. While the hub is down, falls back to the files that are staged.
    async fn ask_hub(&mut self, known: Option<Found>) -> Result<Found, pb::Failure> {
        let (repo, revision) = match &known {
            Some(found) => (&found.tree.repo, &found.tree.commit),
            None => (&self.request.repo, &self.request.revision),
        };
        let source = plan::source(repo, short_ref(revision))?;
        // Content that the cluster has from the hub needs no access to the source. A job for any other content is
        // checked again.
        if known.as_ref().is_none_or(|found| !found.is_from_hub) {
            self.access.check_sources([&*source].into_iter())?;
        }
        // The requesting node must itself be allowed to read the source. Otherwise a caller could use the source policy
        // and credentials of any other node.
        let access = request::Body::Access(source.clone());
        self.ctx.sessions.call(&self.node, access).await?;
        let known = match known {
            Some(found) if !found.tree.is_partial => return Ok(found),
            Some(found) if found.is_presumed_whole && !self.is_hub_up(&found).await => return Ok(found),
            partial => partial,
        };
        // A node without trusted keys may accept what one with keys refuses, so they do not share a listing.
        let has_keys = self.ctx.sessions.requires_signatures([&self.node]);
        let key = format!("{has_keys} {:?} {source}", self.access.scope());
        let listing = self.listing.insert(self.listings.share(&key)).clone();
        let listed = listing.get_or_init(|| self.list(source, known.is_none())).await;
        let tree = match (listed.clone(), known) {
            (Ok(tree), _) => tree,
            (Err(_), Some(partial)) if !partial.tree.files.is_empty() => return Ok(partial),
            (Err(error), _) => return Err(error),
        };
        // Resolve the name again, because another request may have recorded a commit for it first.
        let state = self.ctx.consensus.state().state;
        Ok(match self.find().await? {
            Some(found) if !found.tree.is_partial => found,
            _ => Found::unrecorded(state, tree),
        })
    }

    /// Lists the commit and records it, with the requested name if `is_new`.
    async fn list(&self, source: String, is_new: bool) -> Result<Arc<CommitTree>, pb::Failure> {
        let (ctx, mut request) = (&self.ctx, ListSource::default());
        (request.request.source, request.names_only) = (source, true);
        let (listing, _, _permit) = self.ask_node(&request).await.map_err(|error| match error {
            ListError::Node(_, error) => pb::Failure::from(error),
            ListError::Other(error) => error.into(),
        })?;
        let current_id = listing.tree.as_ref().map(|tree| tree.repo.clone());
        if let Some(id) = current_id.as_deref().filter(|id| !id.is_empty()) {
            self.check_name(id)?;
        }
        let tree = listing.tree.filter(|tree| !tree.is_partial);
        let tree = tree.unwrap_or_else(|| plan::tree_of(listing.manifest));
        let name = Some(short_ref(&self.request.revision));
        let mut name = Name::of_commit(
            name.filter(|name| is_new && !abbreviates(name, &tree.commit)),
            &tree,
        );
        if let Some(hub) = &mut name.naming.hub {
            hub.repo = current_id
                .filter(|id| id.len() <= MAX_MODEL_COMPONENT_BYTES)
                .unwrap_or_default();
        }
        if let Some(blob) = &name.tree {
            put_blob(ctx, &blob.bytes).await?;
        }
        let change = Mutation::ResolveName {
            model_id: self.request.repo.clone(),
            commit: tree.commit.clone(),
            naming: name.naming,
        };
        let reply = ctx.consensus.commit(&change.at(ctx.now_ms())).await;
        match reply.map_err(ApiError::from)? {
            reply if reply.is_refusal() => Err(ApiError::refused(reply).into()),
            _ => Ok(Arc::new(tree)),
        }
    }

    /// Stages a version that has the file, or the whole commit. If one supply fails, the next is tried.
    ///
    /// Returns the version, unless a caller's job was already staging it: the node must not treat that copy as a cache.
    async fn stage(&self, found: &Found, path: Option<&str>) -> Result<Option<ModelRef>, pb::Failure> {
        let mut last = failure(Code::SourceNotFound, "the commit has no such file");
        let mut supplies = found.supplies(path);
        if matches!(supplies[..], [plan::Supply::Hub(_), _]) && !self.is_hub_up(found).await {
            supplies.reverse();
        }
        for supply in supplies {
            let model = match &supply {
                plan::Supply::Cluster(model) => ModelRef::clone(model),
                plan::Supply::Hub(manifest) => listing::model_of(manifest),
            };
            let waiter = Waiter::new(Key::of_version(&model), self.access.scope().is_some());
            let _awaited = Awaited::begin(&self.ctx, &self.node, self.request.id, waiter);
            let staged = async {
                let job = self.job(&model, supply).await?;
                let purpose = self
                    .ctx
                    .consensus
                    .state()
                    .job_intent(&job)
                    .map(|intent| intent.purpose);
                let model = (path.is_none() || purpose == Some(Purpose::Pull)).then_some(model);
                let response = pb::Pulled {
                    model: model.clone().map(Into::into),
                    job_id: job.to_string(),
                    ..Default::default()
                };
                self.send(response).await;
                wait(&self.ctx, &self.node, &job).await.map(|()| model)
            };
            match staged.await {
                Ok(model) => return Ok(model),
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    /// A job that brings the model to this node: a running one, or else a new one.
    async fn job(&self, model: &ModelRef, supply: plan::Supply<'_>) -> Result<JobId, ApiError> {
        let (ctx, node, state) = (&self.ctx, &self.node, self.ctx.consensus.state());
        if let Some((id, _)) = state
            .live_jobs_of(model)
            .find(|(_, job)| job.is_target(node) && job.is_open(node))
        {
            return Ok(id.clone());
        }
        let resolve = async {
            let mut request = Request::default();
            (request.targets, request.intent) = (Some(vec![node.clone()]), Purpose::Pull.into());
            let plan::Supply::Hub(manifest) = supply else {
                let seed = state
                    .original_seed(model)
                    .filter(|_| !is_available(&state, model));
                request.seeds.extend(seed.cloned());
                return Ok((
                    request,
                    Resolved::from_state(&state, model, state.origin_sources(model))?,
                ));
            };
            let mut version = Resolved::from_manifest(ctx, *manifest).await?;
            (version.origin, version.name) = (Origin::Hub, None);
            (request.intent.any_seed, request.intent.preferred_seed) = (true, Some(node.clone()));
            request.seed_choice = SeedChoice::Search(vec![node.clone()]);
            Ok((request, version))
        };
        let id = JobId(format!("pull-{}", JobId::generate()));
        let identity = Identity {
            id: id.clone(),
            digests: Digest::sha256(id.as_str().as_bytes()).into(),
            dry_run: false,
        };
        create_job(ctx, &self.access, identity, resolve).await.map(|_| id)
    }
}

/// Waits until the job has ended on the node. It needs no timeout, because the scheduler fails a job that stalls.
async fn wait(ctx: &MasterContext, node: &NodeId, id: &JobId) -> Result<(), pb::Failure> {
    loop {
        tokio::time::sleep(ctx.options.tick).await;
        let state = ctx.consensus.state();
        let found = state
            .job(id)
            .and_then(|job| Some((job, &job.views[job.position(node)?])));
        let (job, view) =
            found.ok_or_else(|| failure(Code::Unavailable, format!("job {id} was pruned. Try again")))?;
        if view.effective_state() == PlacementState::Staged {
            return Ok(());
        }
        if view.is_finished() || !job.is_live() {
            let error = view.last_error.as_deref().unwrap_or_default();
            let cause = state.cause(id, Some(node));
            let code = match is_signature_refusal(cause, error) {
                true => Code::SignatureRefused,
                false => Code::JobFailed,
            };
            return Err(pb::Failure {
                private_detail: cause.map_or_default(|cause| cause.private_detail.clone()),
                ..failure(code, format!("job {id}: {error}"))
            });
        }
    }
}

/// Ranks a pull's version as awaited on its node, until this is dropped.
struct Awaited<'a> {
    ctx: &'a MasterContext,
    node: &'a NodeId,
    id: u64,
}

impl<'a> Awaited<'a> {
    fn begin(ctx: &'a MasterContext, node: &'a NodeId, id: u64, waiter: Waiter) -> Self {
        if let Some(session) = ctx.sessions.facts_mut().observed.sessions.get_mut(node) {
            session.summary.pulls.insert(id, waiter);
        }
        ctx.wake.notify_one();
        Self { ctx, node, id }
    }
}

impl Drop for Awaited<'_> {
    fn drop(&mut self) {
        if let Some(session) = self.ctx.sessions.facts_mut().observed.sessions.get_mut(self.node) {
            session.summary.pulls.remove(&self.id);
        }
    }
}

pub(crate) fn failure(code: Code, message: impl Into<String>) -> pb::Failure {
    pb::Failure {
        code: code.name().into(),
        message: message.into(),
        retryable: is_retryable(code),
        ..Default::default()
    }
}

fn is_retryable(code: Code) -> bool {
    matches!(
        code,
        Code::Overloaded | Code::Unavailable | Code::SourceUnavailable
    )
}

impl From<CallError> for pb::Failure {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Failed { message, cause, .. } => Self {
                retryable: Code::parse(&cause.code).is_some_and(is_retryable),
                code: cause.code,
                message,
                private_detail: cause.private_detail,
                ..Self::default()
            },
            other => failure(Code::Unavailable, other.to_string()),
        }
    }
}

impl From<ApiError> for pb::Failure {
    fn from(error: ApiError) -> Self {
        let problem = error.problem();
        let code = match problem.code {
            ProblemCode::InvalidRequest => Code::InvalidRequest,
            ProblemCode::Overloaded => Code::Overloaded,
            ProblemCode::Forbidden => Code::SourceForbidden,
            ProblemCode::ArtifactConflict | ProblemCode::NodeDraining | ProblemCode::ModelNotFound => {
                Code::JobFailed
            }
            _ => Code::Unavailable,
        };
        failure(code, &problem.detail)
    }
}
