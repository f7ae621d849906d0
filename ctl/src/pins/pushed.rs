//! The pin's side of `push --pin`: a dry run before the upload, and the update after it.

use super::{
    Change, Request, absolute,
    args::{ChangeArgs, PinArgs},
    request_for, send, wait,
};
use crate::{api::Api, error::Failure, models, output::note};
use mooncake_proto::{
    api::{ManifestSpec, PUSH_SOURCE, PinDetails, PinRequest, PinSpec, PinView, PushRequest},
    ids::ModelRef,
};
use std::path::Path;

/// `None` if the pin does not exist, and the options can create it.
pub async fn find_for_push(api: &Api, name: &str, args: &PinArgs) -> Result<Option<PinDetails>, Failure> {
    match (api.find_pin(name).await?, args.settings(PinSpec::default())) {
        (None, Err(why)) => Err(Failure::usage(format!(
            "there is no pin {name}, and it cannot be created: {why}"
        ))),
        (pin, _) => Ok(pin),
    }
}

pub struct PushedPin<'a> {
    name: &'a str,
    path: &'a Path,
    args: &'a PinArgs,
    settings: PinSpec,
    has_new_targets: bool,
    allow_incomplete: bool,
}

pub struct Updated(PinView, Change);

impl<'a> PushedPin<'a> {
    /// Fails if the pin would refuse the version.
    pub async fn check(
        api: &Api,
        name: &'a str,
        path: &'a Path,
        args: &'a PinArgs,
        manifest: &ManifestSpec,
    ) -> Result<Self, Failure> {
        let mut content = PinRequest::default();
        content.manifest = Some(manifest.clone());
        let mut request = with_settings(api, name, Some(path), args, content).await?;
        let (settings, allow_incomplete) = (request.pin.settings.clone(), request.pin.allow_incomplete);
        let is_new = request.earlier.is_none();
        let change = ChangeArgs {
            dry_run: true,
            watch: false,
        };
        request.is_quiet = true;
        let (_, did) = send(api, request, change).await?;
        let has_new_targets = is_new || did == Change::Targets;
        Ok(Self {
            name,
            path,
            args,
            settings,
            has_new_targets,
            allow_incomplete,
        })
    }

    /// Gives the job the pin's options. The masters know which nodes it has now.
    pub fn apply_to(&self, request: &mut PushRequest) {
        let settings = self.settings.clone();
        (request.target_nodes, request.selector, request.count) = match self.has_new_targets {
            true => (settings.target_nodes, settings.selector, settings.count),
            false => (None, None, None),
        };
        (request.policy, request.priority) = (settings.policy, settings.priority);
    }

    /// Makes a staged version the pin's latest.
    pub async fn update(&self, api: &Api, model: &ModelRef) -> Result<Updated, Failure> {
        let mut content = PinRequest::default();
        content.source = Some(models::source_of(model));
        content.typed_source = Some(format!("{PUSH_SOURCE}{}", absolute(self.path)));
        let mut request = with_settings(api, self.name, None, self.args, content).await?;
        let pin = &mut request.pin;
        (pin.weights, pin.base, pin.allow_incomplete) = (None, None, self.allow_incomplete);
        let (applied, did) = send(
            api,
            request,
            ChangeArgs {
                dry_run: false,
                watch: false,
            },
        )
        .await?;
        if self.args.hold && applied.pin.pending.is_some() {
            note(format!(
                "the update is held until `mooncakectl pin promote {}`",
                self.name
            ));
        }
        Ok(Updated(applied.pin, did))
    }
}

impl Updated {
    pub async fn wait(self, api: &Api) -> Result<(), Failure> {
        wait(api, self.0, self.1).await.map(drop)
    }
}

/// The request for this content, with the pin's present settings and the options.
async fn with_settings(
    api: &Api,
    name: &str,
    path: Option<&Path>,
    args: &PinArgs,
    mut content: PinRequest,
) -> Result<Request, Failure> {
    content.name = name.to_owned();
    let existing = find_for_push(api, name, args).await?;
    let (mut request, pin) = request_for(api, (content, Vec::new()), existing, path, args, None).await?;
    let (earlier, generation) = pin.map_or((PinSpec::default(), 0), |pin| (pin.settings, pin.generation));
    // `--seed` names the node to upload to, this once.
    request.pin.settings = PinSpec {
        seed_node_id: earlier.seed_node_id.clone(),
        ..args.settings(earlier)?
    };
    request.pin.if_generation = Some(generation);
    Ok(request)
}
