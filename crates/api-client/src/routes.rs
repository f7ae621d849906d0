//! One method per route.

use crate::{Client, Error, Result};
use mooncake_proto::{
    api::*,
    ids::{JobId, ModelRef, NodeId},
    names::NodeCatalog,
};
use reqwest::Method;
use serde::{
    Serialize,
    de::{DeserializeOwned, IgnoredAny},
};
use std::time::Duration;

/// How much longer a request may take if a node must first list its source.
const LISTING_TIME: Duration = Duration::from_secs(120);
/// The statuses of jobs that have not ended.
pub const UNFINISHED: [JobStatus; 3] = [JobStatus::Planned, JobStatus::Seeding, JobStatus::Replicating];
/// Entries requested per page.
const PAGE: u32 = 100;
const NO_BODY: Option<&()> = None;

/// Which jobs to list.
#[derive(Clone, Debug, Default)]
pub struct JobFilter {
    /// Only jobs with this status.
    pub status: Option<JobStatus>,
    /// Only jobs that name this node.
    pub node: Option<String>,
    /// Only jobs of this model.
    pub model_id: Option<String>,
    /// Only jobs whose id starts with this.
    pub id_prefix: Option<String>,
    /// Only jobs that belong to this pin.
    pub pin: Option<String>,
    /// Only jobs that were created at or after this RFC 3339 time.
    pub created_since: Option<String>,
}

/// Which model versions to list.
#[derive(Clone, Debug, Default)]
pub struct ModelFilter {
    /// Only versions of this model.
    pub model_id: Option<String>,
    /// Only versions that have a placement on this node.
    pub node: Option<String>,
    /// Only versions that have not been used or requested for this long.
    pub unused_for: Option<Duration>,
    /// Whether to omit all placements except the one on `node`. In a large fleet, they are most of the response.
    pub is_brief: bool,
}

fn v1<'a>(path: &[&'a str]) -> Vec<&'a str> {
    [&["api", "v1"], path].concat()
}

/// The parameters that have a value.
fn query<const N: usize>(parameters: [(&str, Option<String>); N]) -> Vec<(&str, String)> {
    Vec::from_iter(
        parameters
            .into_iter()
            .filter_map(|(name, value)| Some((name, value?))),
    )
}

fn flag(is_set: bool) -> Option<String> {
    is_set.then(|| "true".into())
}

impl Client {
    async fn get<T: DeserializeOwned + Send + 'static>(
        &self,
        path: &[&str],
        query: &[(&str, String)],
    ) -> Result<T> {
        self.call(Method::GET, &v1(path), query, NO_BODY, Duration::ZERO)
            .await
    }

    async fn post<T: DeserializeOwned + Send + 'static>(
        &self,
        path: &[&str],
        body: Option<&impl Serialize>,
    ) -> Result<T> {
        self.call(Method::POST, &v1(path), &[], body, Duration::ZERO)
            .await
    }

    async fn delete<T: DeserializeOwned + Send + 'static>(
        &self,
        path: &[&str],
        query: &[(&str, String)],
    ) -> Result<T> {
        self.call(Method::DELETE, &v1(path), query, NO_BODY, Duration::ZERO)
            .await
    }

    /// The responding master's view of the cluster.
    pub async fn cluster(&self) -> Result<ClusterReport> {
        self.get(&["cluster"], &[]).await
    }

    /// The leader's view of the cluster.
    pub async fn members(&self) -> Result<ClusterReport> {
        self.get(&["cluster", "members"], &[]).await
    }

    /// Adds an empty master as a learner.
    pub async fn add_member(&self, request: &AddMember) -> Result<MembershipAnswer> {
        self.post(&["cluster", "add"], Some(request)).await
    }

    /// Makes a learner a voter.
    pub async fn promote_member(&self, id: u64) -> Result<MembershipAnswer> {
        self.post(&["cluster", "promote"], Some(&MemberId { id })).await
    }

    /// Removes a master.
    pub async fn remove_member(&self, id: u64) -> Result<MembershipAnswer> {
        self.post(&["cluster", "remove"], Some(&MemberId { id })).await
    }

    /// Changes a master's addresses.
    pub async fn set_address(&self, request: &SetAddress) -> Result<MembershipAnswer> {
        self.post(&["cluster", "set-address"], Some(request)).await
    }

    /// Transfers leadership.
    pub async fn transfer_leadership(&self, request: &TransferLeadership) -> Result<MembershipAnswer> {
        self.post(&["cluster", "transfer"], Some(request)).await
    }

    /// Passes a backup to `take` in pieces. `begin` is called before each attempt.
    pub async fn download_backup<W, E: From<Error>>(
        &self,
        stale: bool,
        begin: impl FnMut() -> Result<W, E>,
        take: impl FnMut(&mut W, &[u8]) -> Result<(), E>,
    ) -> Result<W, E> {
        let query = query([("consistency", stale.then(|| "stale".into()))]);
        self.download(&v1(&["cluster", "snapshot"]), &query, begin, take)
            .await
    }

    /// Tells a master that a backup has been saved to its file.
    pub async fn report_backup_saved(&self) -> Result<Recorded> {
        self.post(&["cluster", "snapshot", "saved"], NO_BODY).await
    }

    /// Tells a master that a drill could not undo the failure that it injected on the master `id`.
    pub async fn report_heal_failed(&self, id: u64) -> Result<Recorded> {
        self.post(&["cluster", "drill", "heal-failed", &id.to_string()], NO_BODY)
            .await
    }

    /// Creates a job from a source. `T` is a [`JobDetails`], or a [`JobPreview`] for a dry run.
    pub async fn create_source_job<T: DeserializeOwned + Send + 'static>(
        &self,
        request: &SourceJob,
    ) -> Result<T> {
        self.post_listing(&v1(&["model-distribution", "jobs"]), request, LISTING_TIME)
            .await
    }

    /// Like [`Self::create_source_job`], from a manifest.
    pub async fn create_manifest_job<T: DeserializeOwned + Send + 'static>(
        &self,
        request: &ManifestJob,
    ) -> Result<T> {
        self.post(&["model-distribution", "jobs"], Some(request)).await
    }

    /// A job and what it is waiting for.
    pub async fn job(&self, id: &JobId) -> Result<JobDetails> {
        self.get(&["model-distribution", "jobs", id.as_str()], &[]).await
    }

    /// The job as soon as its version differs from `since`, or after `wait`.
    pub async fn wait_for_job(&self, id: &JobId, since: u64, wait: Duration) -> Result<JobDetails> {
        let query = [
            ("wait", format!("{}s", wait.as_secs())),
            ("since", since.to_string()),
        ];
        let path = v1(&["model-distribution", "jobs", id.as_str()]);
        self.call(Method::GET, &path, &query, NO_BODY, wait).await
    }

    /// The newest `limit` jobs that match.
    pub async fn jobs(&self, filter: &JobFilter, limit: u32) -> Result<JobList> {
        let status = filter
            .status
            .and_then(|status| serde_json::json!(status).as_str().map(String::from));
        let mut all = JobList::default();
        loop {
            let query = query([
                ("status", status.clone()),
                ("node", filter.node.clone()),
                ("model_id", filter.model_id.clone()),
                ("id_prefix", filter.id_prefix.clone()),
                ("pin", filter.pin.clone()),
                ("created_since", filter.created_since.clone()),
                ("limit", Some(PAGE.min(limit - all.jobs.len() as u32).to_string())),
                ("page_token", all.next_page_token.take()),
            ]);
            let page: JobList = self.get(&["model-distribution", "jobs"], &query).await?;
            all.jobs.extend(page.jobs);
            all.jobs.truncate(limit as usize);
            all.next_page_token = page.next_page_token;
            if all.next_page_token.is_none() || all.jobs.len() as u32 >= limit {
                return Ok(all);
            }
        }
    }

    /// The unfinished jobs of one node, or of all.
    pub async fn unfinished_jobs(&self, node: Option<&str>) -> Result<Vec<JobEntry>> {
        let (mut jobs, mut filter) = (Vec::<JobEntry>::new(), JobFilter::default());
        for status in UNFINISHED {
            (filter.status, filter.node) = (Some(status), node.map(String::from));
            let page = self.jobs(&filter, u32::MAX).await?;
            // Drop earlier entries of the same jobs, because a job can change its status between two requests.
            jobs.retain(|old| page.jobs.iter().all(|new| new.job_id != old.job_id));
            jobs.extend(page.jobs);
        }
        Ok(jobs)
    }

    /// Cancels a job. Canceling it again is no error.
    pub async fn cancel_job(&self, id: &JobId) -> Result<JobDetails> {
        self.post(&["model-distribution", "jobs", id.as_str(), "cancel"], NO_BODY)
            .await
    }

    /// Creates a job that retries the job `id`.
    pub async fn retry_job(&self, id: &JobId, request: &RetryJob) -> Result<JobDetails> {
        self.post(
            &["model-distribution", "jobs", id.as_str(), "retry"],
            Some(request),
        )
        .await
    }

    /// Creates a job whose files the caller uploads. `T` is a [`JobDetails`], or a [`JobPreview`] for a dry run.
    pub async fn create_push<T: DeserializeOwned + Send + 'static>(
        &self,
        request: &PushRequest,
    ) -> Result<T> {
        self.post(&["pushes"], Some(request)).await
    }

    /// Where to upload a push, and how many copies it has.
    pub async fn push_status(&self, id: &JobId) -> Result<PushStatus> {
        self.get(&["pushes", id.as_str()], &[]).await
    }

    /// Every version of `model_id`, or of all models.
    pub async fn models(&self, model_id: Option<&str>) -> Result<ModelList> {
        let filter = ModelFilter {
            model_id: model_id.map(Into::into),
            ..ModelFilter::default()
        };
        self.filtered_models(filter).await
    }

    /// The versions that match.
    pub async fn filtered_models(&self, filter: ModelFilter) -> Result<ModelList> {
        let mut all = ModelList {
            models: Vec::new(),
            next_page_token: None,
        };
        loop {
            let query = query([
                ("model_id", filter.model_id.clone()),
                ("node", filter.node.clone()),
                (
                    "unused_for_s",
                    filter.unused_for.map(|time| time.as_secs().to_string()),
                ),
                ("brief", flag(filter.is_brief)),
                ("limit", Some(PAGE.to_string())),
                ("page_token", all.next_page_token.clone()),
            ]);
            let page: ModelList = self.get(&["models"], &query).await?;
            all.models.extend(page.models);
            all.next_page_token = page.next_page_token;
            if all.next_page_token.is_none() {
                return Ok(all);
            }
        }
    }

    /// A version, and what keeps each of its copies.
    pub async fn model_details(&self, model: &ModelRef) -> Result<ModelDetails> {
        let query = model.components().map(|(name, value)| (name, value.to_owned()));
        self.get(&["models", "copies"], &query).await
    }

    /// A version's stored manifest, with at most `max_files` files.
    pub async fn manifest(&self, model: &ModelRef, max_files: usize) -> Result<ManifestSpec> {
        /// The largest page that the route allows. Few pages are best, because the master decodes the whole manifest
        /// for each.
        const PAGE_FILES: usize = 1000;
        fn ids(file: &mut FileSpec) -> &mut Vec<String> {
            file.artifact
                .get_or_insert_default()
                .object_ids
                .get_or_insert_default()
        }
        let (mut files, mut token) = (Vec::<FileSpec>::new(), None);
        loop {
            let mut query = Vec::from(model.components().map(|(name, value)| (name, value.to_owned())));
            query.push(("limit", PAGE_FILES.min(max_files - files.len()).to_string()));
            query.extend(token.map(|token: String| ("page_token", token)));
            let mut page: StoredManifest = self.get(&["models", "manifest"], &query).await?;
            for mut file in page.manifest.files.take().unwrap_or_default() {
                match files.last_mut().filter(|last| last.path == file.path) {
                    Some(last) => ids(last).append(ids(&mut file)),
                    None => files.push(file),
                }
            }
            token = page.next_page_token;
            if token.is_none() || files.len() >= max_files {
                page.manifest.files = Some(files);
                return Ok(page.manifest);
            }
        }
    }

    /// The branches and tags of one model, or of all.
    pub async fn refs(&self, model_id: Option<&str>) -> Result<RefList> {
        let mut all = RefList::default();
        loop {
            let query = query([
                ("model_id", model_id.map(String::from)),
                ("limit", Some(PAGE.to_string())),
                ("page_token", all.next_page_token),
            ]);
            let page: RefList = self.get(&["models", "refs"], &query).await?;
            all.models.extend(page.models);
            all.next_page_token = page.next_page_token;
            if all.next_page_token.is_none() {
                return Ok(all);
            }
        }
    }

    /// Creates a job that rereads copies.
    pub async fn verify_model(&self, request: &VerifyModel) -> Result<JobDetails> {
        self.post(&["models", "verify"], Some(request)).await
    }

    /// Deletes copies of a model.
    pub async fn delete_model(&self, request: &DeleteModel) -> Result<ModelDeleted> {
        self.post(&["models", "delete"], Some(request)).await
    }

    /// Deletes the versions that nothing keeps.
    pub async fn prune_models(&self, request: &PruneModels) -> Result<ModelsPruned> {
        self.post(&["models", "prune"], Some(request)).await
    }

    /// The deletions that nodes have not confirmed.
    pub async fn deletions(&self) -> Result<DeletionList> {
        self.get(&["models", "deletions"], &[]).await
    }

    /// All nodes.
    pub async fn nodes(&self) -> Result<NodeList> {
        self.get(&["nodes"], &[]).await
    }

    /// One node.
    pub async fn node(&self, id: &NodeId) -> Result<NodeEntry> {
        self.get(&["nodes", id.as_str()], &[]).await
    }

    /// Starts or continues to drain a node.
    pub async fn drain(&self, id: &NodeId) -> Result<DrainProgress> {
        // Callers poll this route, so it is hedged like a read.
        let path = v1(&["nodes", id.as_str(), "drain"]);
        self.exchange(Method::POST, &path, &[], NO_BODY, Duration::ZERO, true)
            .await
    }

    /// Starts or continues to drain several nodes together.
    pub async fn drain_nodes(&self, request: &DrainNodes) -> Result<DrainList> {
        self.exchange(
            Method::POST,
            &v1(&["drains"]),
            &[],
            Some(request),
            Duration::ZERO,
            true,
        )
        .await
    }

    /// Returns a node to service.
    pub async fn undrain(&self, id: &NodeId) -> Result<DrainProgress> {
        self.post(&["nodes", id.as_str(), "undrain"], NO_BODY).await
    }

    /// Forgets a node that is down. `force` allows losing the only copy of a model.
    pub async fn remove_node(&self, id: &NodeId, force: bool, dry_run: bool) -> Result<DrainProgress> {
        self.delete(
            &["nodes", id.as_str()],
            &query([("force", flag(force)), ("dry_run", flag(dry_run))]),
        )
        .await
    }

    /// A node's labels, and where they come from.
    pub async fn labels(&self, id: &NodeId) -> Result<NodeLabels> {
        self.get(&["nodes", id.as_str(), "labels"], &[]).await
    }

    /// Changes a node's labels.
    pub async fn label_node(&self, id: &NodeId, request: &LabelNode) -> Result<NodeLabels> {
        self.post(&["nodes", id.as_str(), "labels"], Some(request)).await
    }

    /// All nodes and pins at one instant.
    pub async fn fleet(&self) -> Result<Fleet> {
        self.get(&["fleet"], &[]).await
    }

    /// All pins.
    pub async fn pins(&self) -> Result<PinList> {
        self.get(&["pins"], &[]).await
    }

    /// One pin.
    pub async fn pin(&self, name: &str) -> Result<PinDetails> {
        self.get(&["pins", name], &[]).await
    }

    /// Like [`Self::pin`], but a missing pin is no error.
    pub async fn find_pin(&self, name: &str) -> Result<Option<PinDetails>> {
        match self.pin(name).await {
            Err(error) if error.is(ProblemCode::PinNotFound) => Ok(None),
            other => other.map(Some),
        }
    }

    /// The [`PinRequest::began`] of an update whose work begins now.
    pub async fn begin_update(&self, name: &str) -> Result<Option<u64>> {
        let begun: UpdateBegun = self.post(&["pins", name, "begin"], NO_BODY).await?;
        Ok(begun.began)
    }

    /// Creates or updates a pin.
    pub async fn apply_pin(&self, request: &PinRequest) -> Result<PinApplied> {
        let has_version = request.source.is_some() || request.manifest.is_some();
        let extra = if has_version { LISTING_TIME } else { Duration::ZERO };
        self.post_listing(&v1(&["pins"]), request, extra).await
    }

    /// Who changed a pin, and when.
    pub async fn pin_history(&self, name: &str) -> Result<PinHistory> {
        self.get(&["pins", name, "history"], &[]).await
    }

    /// Switches a pin back to a kept version.
    pub async fn rollback_pin(&self, name: &str, request: &RollbackPin) -> Result<PinView> {
        self.post(&["pins", name, "rollback"], Some(request)).await
    }

    /// Lets the nodes of a restored pin link the backup's version.
    pub async fn confirm_pin(&self, name: &str, request: &ConfirmPin) -> Result<PinDetails> {
        self.post(&["pins", name, "confirm"], Some(request)).await
    }

    /// Gives a pin to a team, or to none.
    pub async fn transfer_pin(&self, name: &str, request: &TransferPin) -> Result<PinTransferred> {
        self.post(&["pins", name, "transfer"], Some(request)).await
    }

    /// Reports the nodes on which engines use each version of a pin.
    pub async fn set_pin_use(&self, name: &str, request: &PinUse) -> Result<PinDetails> {
        self.post(&["pins", name, "use"], Some(request)).await
    }

    /// Deletes a pin. With `owned`, the pin must have that owner and generation. Returns `None` if the pin is already
    /// gone, as after a lost response.
    pub async fn delete_pin(&self, name: &str, owned: Option<(&str, u64)>) -> Result<Option<PinView>> {
        let (owner, generation) = owned
            .map(|(owner, generation)| (owner.into(), generation.to_string()))
            .unzip();
        match self
            .delete(
                &["pins", name],
                &query([("owner", owner), ("if_generation", generation)]),
            )
            .await
        {
            Err(error) if error.is(ProblemCode::PinNotFound) => Ok(None),
            other => other.map(Some),
        }
    }

    /// The caller's token and its limits.
    pub async fn whoami(&self) -> Result<CallerDetails> {
        self.get(&["whoami"], &[]).await
    }

    /// All tokens.
    pub async fn tokens(&self) -> Result<TokenList> {
        self.get(&["tokens"], &[]).await
    }

    /// Creates a token.
    pub async fn create_token(&self, request: &CreateToken) -> Result<TokenDetails> {
        self.post(&["tokens"], Some(request)).await
    }

    /// Confirms the tokens that a restore has brought back, and returns them.
    pub async fn confirm_tokens(&self) -> Result<TokenList> {
        self.post(&["cluster", "confirm-tokens"], None::<&()>).await
    }

    /// Revokes a token. Returns `None` if the token is already gone, as after a lost response.
    pub async fn revoke_token(&self, name: &str) -> Result<Option<TokenDetails>> {
        match self.delete(&["tokens", name], &[]).await {
            Err(error) if error.is(ProblemCode::TokenNotFound) => Ok(None),
            other => other.map(Some),
        }
    }

    /// The keys of the connected processes, and the revoked ones.
    pub async fn keys(&self) -> Result<KeyList> {
        self.get(&["keys"], &[]).await
    }

    /// Locks a key out of the cluster.
    pub async fn revoke_key(&self, request: &ChangeKey) -> Result<KeyChanged> {
        self.post(&["keys", "revoke"], Some(request)).await
    }

    /// Undoes a revocation.
    pub async fn unrevoke_key(&self, request: &ChangeKey) -> Result<KeyChanged> {
        self.post(&["keys", "unrevoke"], Some(request)).await
    }

    /// All teams.
    pub async fn teams(&self) -> Result<TeamList> {
        self.get(&["teams"], &[]).await
    }

    /// Sets or removes a team's quota.
    pub async fn set_quota(&self, team: &str, request: &SetQuota) -> Result<TeamView> {
        self.post(&["teams", team, "quota"], Some(request)).await
    }

    /// Asks a node for its staged models and pins.
    pub async fn catalog(&self) -> Result<NodeCatalog> {
        self.get(&["catalog"], &[]).await
    }

    /// [`Self::catalog`] once its version differs from `since`, or after a second.
    pub async fn wait_for_catalog(&self, since: u64) -> Result<NodeCatalog> {
        let query = [("since", since.to_string())];
        self.call(
            Method::GET,
            &v1(&["catalog"]),
            &query,
            NO_BODY,
            Duration::from_secs(1),
        )
        .await
    }

    /// Asks a node for its running transfers.
    pub async fn transfers(&self) -> Result<NodeTransfers> {
        self.get(&["transfers"], &[]).await
    }

    /// Tells a node that an engine waits for a pin or model. The node remembers that for a few seconds.
    pub async fn announce_wait(&self, name: &str) -> Result<()> {
        self.get(&["transfers"], &[("awaited", name.to_owned())])
            .await
            .map(|IgnoredAny| ())
    }

    /// Tells a node that the version at `path`, relative to its root, was used. The node then evicts it later than
    /// others.
    pub async fn record_use(&self, path: &str) -> Result<()> {
        self.get(&["transfers"], &[("used", path.to_owned())])
            .await
            .map(|IgnoredAny| ())
    }

    /// The version that this engine last reported to a node, within the last minutes.
    pub async fn engine_version(&self, pin: &str, name: &str) -> Result<Option<ModelRef>> {
        self.get(
            &["engines"],
            &[("pin", pin.to_owned()), ("name", name.to_owned())],
        )
        .await
    }

    /// Tells a node which version an engine has loaded.
    pub async fn report_engine(&self, request: &EngineReport) -> Result<()> {
        self.post(&["engines"], Some(request)).await.map(|IgnoredAny| ())
    }
}
