//! The pin's side of `push --pin`: a dry run before the upload, and the update after it.

use super::{
    Change, Engines, MAX_TRIES, Request, absolute,
    args::{ChangeArgs, PinArgs},
    finish, request_for, send,
};
use crate::{api::Api, error::Failure, models, output::note};
use mooncake_proto::{
    api::{
        ManifestSpec, PUSH_SOURCE, PinDetails, PinRequest, PinSpec, PinView, ProblemCode, PushRequest,
        SUPERSEDED,
    },
    ids::ModelRef,
};
use std::path::Path;

pub(crate) struct PushedPin<'a> {
    name: &'a str,
    path: &'a Path,
    args: &'a PinArgs,
    /// Whether an existing pin keeps its targets, so that the targets in the options apply only to a new pin.
    keeps_targets: bool,
    /// The log index at which the push began, which orders it among the pin's updates.
    began: Option<u64>,
    allow_incomplete: bool,
    /// The checkpoint's training step. It is read before the upload, because a trainer may delete the checkpoint
    /// afterwards.
    step: Option<u64>,
}

pub(crate) struct Updated(PinView, Change, Option<Engines>);

impl<'a> PushedPin<'a> {
    pub(crate) fn new(name: &'a str, path: &'a Path, args: &'a PinArgs, keeps_targets: bool) -> Self {
        Self {
            name,
            path,
            args,
            keeps_targets,
            began: None,
            allow_incomplete: false,
            step: None,
        }
    }

    /// Reads the pin. Returns `None` if it does not exist, but the options suffice to create it.
    pub(crate) async fn find(&self, api: &Api) -> Result<Option<PinDetails>, Failure> {
        match (
            api.find_pin(self.name).await?,
            self.args.settings(PinSpec::default()),
        ) {
            (None, Err(why)) => Err(Failure::usage(format!(
                "there is no pin {}, and it cannot be created: {why}",
                self.name
            ))),
            (pin, _) => Ok(pin),
        }
    }

    /// Records the start of the push. Any later rollback, and any update that begins later, supersedes it.
    pub(crate) async fn begin(&mut self, api: &Api) -> Result<(), Failure> {
        self.began = api.begin_update(self.name).await?;
        Ok(())
    }

    /// Fails if the pin would refuse the version. Also copies the pin's options into the push's job request.
    pub(crate) async fn check(&mut self, api: &Api, push: &mut PushRequest) -> Result<(), Failure> {
        let content = PinRequest {
            manifest: Some(ManifestSpec::clone(&push.manifest)),
            ..Default::default()
        };
        let mut request = self.request(api, Some(self.path), content).await?;
        let (settings, is_new) = (request.pin.settings.clone(), request.earlier.is_none());
        (self.allow_incomplete, self.step) = (request.pin.allow_incomplete, request.pin.step);
        request.is_quiet = true;
        let (_, did) = send(
            api,
            request,
            ChangeArgs {
                dry_run: true,
                watch: false,
            },
        )
        .await?;
        // Name targets only if they are new or changed. Otherwise the masters use the pin's current nodes.
        (push.target_nodes, push.selector, push.count) = match is_new || did == Change::Targets {
            true => (settings.target_nodes, settings.selector, settings.count),
            false => (None, None, None),
        };
        (push.policy, push.priority) = (settings.policy, settings.priority);
        Ok(())
    }

    /// Makes a staged version the pin's latest. If the push has been superseded, it prints that and returns `None`.
    pub(crate) async fn update(
        &self,
        api: &Api,
        model: &ModelRef,
        until_loaded: bool,
    ) -> Result<Option<Updated>, Failure> {
        let (engines, mut tries) = (Engines::if_awaited(api, self.name, until_loaded).await?, 1);
        let (applied, did) = loop {
            let content = PinRequest {
                source: Some(models::source_of(model)),
                typed_source: Some(format!("{PUSH_SOURCE}{}", absolute(self.path))),
                ..Default::default()
            };
            let mut request = self.request(api, None, content).await?;
            let pin = &mut request.pin;
            (pin.weights, pin.base, pin.allow_incomplete) = (None, None, self.allow_incomplete);
            (pin.began, pin.unless_superseded) = (self.began, self.began.is_some());
            pin.step = self.step;
            match send(
                api,
                request,
                ChangeArgs {
                    dry_run: false,
                    watch: false,
                },
            )
            .await
            {
                // Another push has just created the pin, or somebody has changed its settings.
                Err(error) if error.is(ProblemCode::PinConflict) && tries < MAX_TRIES => tries += 1,
                other => break other?,
            }
        };
        if applied.warnings.iter().any(|warning| warning.code == SUPERSEDED) {
            return Ok(None);
        }
        if self.args.hold && applied.pin.pending.is_some() {
            note(format!(
                "the update is held until `mooncakectl pin promote {}`",
                self.name
            ));
        }
        Ok(Some(Updated(applied.pin, did, engines)))
    }

    /// The request for this content, with the pin's present settings and the options.
    async fn request(
        &self,
        api: &Api,
        path: Option<&Path>,
        mut content: PinRequest,
    ) -> Result<Request, Failure> {
        content.name = self.name.to_owned();
        let existing = self.find(api).await?;
        let (mut request, pin) =
            request_for(api, (content, Vec::new()), existing, path, self.args, None).await?;
        let (earlier, generation) = pin.map_or((PinSpec::default(), 0), |pin| (pin.settings, pin.generation));
        let mut settings = self.args.settings(earlier.clone())?;
        if self.keeps_targets && generation > 0 {
            (settings.target_nodes, settings.selector, settings.count) =
                (earlier.target_nodes, earlier.selector, earlier.count);
        }
        // Keep the pin's own seed, because `--seed` only names the node that this push uploads to.
        settings.seed_node_id = earlier.seed_node_id;
        (request.pin.settings, request.pin.if_generation) = (settings, Some(generation));
        Ok(request)
    }
}

impl Updated {
    pub(crate) async fn wait(self, api: &Api, watch: bool) -> Result<(), Failure> {
        finish(api, self.0, self.1, watch, self.2).await.map(drop)
    }
}
