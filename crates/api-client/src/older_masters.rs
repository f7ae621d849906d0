//! The routes, fields and filters that some released masters lack, each with its fallback or a clear error.

use crate::{Client, Error, JobFilter, LISTING_TIME, Result, routes::v1};
use mooncake_proto::{
    api::*,
    ids::{ModelRef, NodeId},
    labels::CORDONED,
};
use serde::{Deserialize, de::DeserializeOwned};
use std::{borrow::Cow, time::Duration};

/// From this cluster version on, every master makes dry runs of manifests.
const DRY_RUN_CLUSTER_VERSION: u32 = 7;

/// `None` if the masters lack the route.
fn if_routed<T>(response: Result<T>) -> Result<Option<T>> {
    match response {
        Err(error) if error.is(ProblemCode::NotFound) => Ok(None),
        other => other.map(Some),
    }
}

fn no_pushes() -> Error {
    Error::invalid("the masters take no pushes. Upgrade them to 0.3.0 or later")
}

impl Client {
    async fn cluster_version(&self) -> Result<u32> {
        #[derive(Deserialize)]
        struct Status {
            #[serde(default)]
            cluster_version: u32,
        }
        Ok(self.get::<Status>(&["cluster"], &[]).await?.cluster_version)
    }

    /// Whether a job with a manifest can be a dry run. Masters before 0.2.0 refuse that, or even create the job.
    pub async fn supports_dry_runs(&self) -> Result<bool> {
        Ok(self.cluster_version().await? >= DRY_RUN_CLUSTER_VERSION)
    }

    /// The newest `limit` jobs whose ids start with `prefix`. None on masters that lack this filter.
    pub async fn jobs_with_prefix(&self, prefix: &str, limit: u32) -> Result<JobPage> {
        let filter = JobFilter {
            id_prefix: Some(prefix.into()),
            ..JobFilter::default()
        };
        match self.jobs(&filter, limit).await {
            Err(Error::Refused(_) | Error::Invalid(_)) => Ok(JobPage::default()),
            other => other,
        }
    }

    /// Creates a job whose files the caller uploads. `T` is a [`JobSnapshot`], or a [`JobPreview`] for a dry run.
    pub async fn create_push<T: DeserializeOwned>(&self, request: &PushRequest) -> Result<T> {
        if_routed(self.post(&["pushes"], Some(request)).await)?.ok_or_else(no_pushes)
    }

    /// The versions with a placement on `node`.
    pub async fn models_on(&self, node: &NodeId) -> Result<ModelList> {
        match self.filtered_models("node", Some(node.as_str())).await {
            Err(error) if error.is(ProblemCode::InvalidParameter) => {
                let mut all = self.models(None).await?;
                all.models
                    .retain(|model| model.placements.iter().any(|p| p.node_id == *node));
                Ok(all)
            }
            other => other,
        }
    }

    /// A version, and what keeps each of its copies. `None` on masters that cannot say.
    pub async fn model_details(&self, model: &ModelRef) -> Result<Option<ModelDetails>> {
        let query = model.components().map(|(name, value)| (name, value.to_owned()));
        if_routed(self.get(&["models", "copies"], &query).await)
    }

    /// The branches and tags of a model. None on masters that keep no names.
    pub(crate) async fn known_refs(&self, model_id: &str) -> Result<RefList> {
        Ok(if_routed(self.refs(Some(model_id)).await)?.unwrap_or_default())
    }

    /// Whether some node will ask for a signature.
    pub async fn requires_signatures(&self) -> Result<bool> {
        Ok(if_routed(self.fleet().await)?.is_some_and(|fleet| fleet.requires_signatures))
    }

    /// Sets or removes the label that cordons a node.
    pub async fn set_cordon(&self, id: &NodeId, cordoned: bool) -> Result<NodeLabels> {
        // An older leader would accept the label and ignore it.
        let version = self.cluster_version().await?;
        if cordoned && version < ROLLOUT_CLUSTER_VERSION {
            return Err(Error::invalid(format!(
                "a cordon needs cluster version {ROLLOUT_CLUSTER_VERSION}, and the cluster has {version}. Upgrade all masters"
            )));
        }
        let mut request = LabelNode::default();
        request
            .assigned
            .insert(CORDONED.into(), cordoned.then(|| "true".into()));
        self.label_node(id, &request).await
    }

    /// The [`PinRequest::began`] of an update whose work begins now. `None` on masters that do not order updates.
    pub async fn begin_update(&self, name: &str) -> Result<Option<u64>> {
        let begun = self
            .post::<UpdateBegun>(&["pins", name, "begin"], None::<&()>)
            .await;
        Ok(if_routed(begun)?.and_then(|begun| begun.began))
    }

    /// Creates or updates a pin.
    pub async fn apply_pin(&self, request: &PinRequest) -> Result<PinApplied> {
        let path = v1(&["pins"]);
        let has_version = request.source.is_some() || request.manifest.is_some();
        let extra = if has_version { LISTING_TIME } else { Duration::ZERO };
        let mut files = request
            .manifest
            .iter()
            .flat_map(|manifest| manifest.files.iter().flatten());
        let is_push = files.any(|file| {
            file.download_url
                .as_deref()
                .is_some_and(|uri| uri.starts_with(PUSH_SOURCE))
        });
        // Older masters refuse the fields that only describe the request, so those are dropped, the newest first.
        let mut request = Cow::Borrowed(request);
        let response = loop {
            let response = self.post_listing(&path, &request, extra).await;
            match response
                .as_ref()
                .is_err_and(|error| error.is(ProblemCode::InvalidJson))
            {
                true if request.retry || request.step.is_some() => {
                    let request = request.to_mut();
                    (request.retry, request.step) = (false, None);
                }
                true if request.typed_source.is_some() => request.to_mut().typed_source = None,
                true if !request.filters.is_empty() => request.to_mut().filters.clear(),
                _ => break response,
            }
        };
        response.map_err(|error| match is_push && error.has_fault("unsupported_scheme") {
            true => no_pushes(),
            false => error,
        })
    }

    /// Who changed a pin, and when.
    pub async fn pin_history(&self, name: &str) -> Result<PinHistory> {
        let history = if_routed(self.get(&["pins", name, "history"], &[]).await)?;
        history.ok_or_else(|| {
            Error::invalid("the masters keep no history of pins. Upgrade them to 0.2.0 or later")
        })
    }

    /// Creates a token, with all of its limits or not at all.
    pub async fn create_token(&self, request: &TokenRequest) -> Result<TokenDetails> {
        let too_old = |outcome: &str| {
            let (options, release) = match request.team {
                Some(_) => ("--team", "0.3.0"),
                None => ("--models, --sources or --expires", "0.2.0"),
            };
            Error::invalid(format!(
                "the masters do not support {options}. Upgrade every master to {release} or later. {outcome}"
            ))
        };
        let token: TokenDetails = match self.post(&["tokens"], Some(request)).await {
            Err(error) if error.has_fault("unknown_member") => {
                return Err(too_old("No token was created"));
            }
            other => other?,
        };
        // Released masters refuse unknown fields. Should one be dropped nevertheless, nobody gets to see the secret.
        let is_scoped = request.models.is_some() || request.sources.is_some();
        if (is_scoped && token.limits.scope.is_none())
            || request.team != token.limits.team
            || (request.expires_in_s.is_some() && token.limits.expires_at.is_none())
        {
            return Err(too_old(match self.revoke_token(&request.name).await {
                Ok(_) => "They stored the token without its limits, so it was revoked",
                Err(_) => "They stored the token without its limits, and its secret was discarded. Revoke it",
            }));
        }
        Ok(token)
    }
}
