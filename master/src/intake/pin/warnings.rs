//! The warnings about how a pin's new version differs from its earlier ones.

use crate::{context::MasterContext, intake::Resolved, problem::ApiError};
use mooncake_model_files::lost_in_update;
use mooncake_proto::{
    api::{OptionKind, SourceOptions, Warning, WarningCode},
    ids::ModelRef,
    manifest::Manifest,
    names::is_subset,
    text::cut,
};
use mooncake_state::State;

/// Warns if the new version lacks files that the pin's current version has.
pub(super) async fn lost_files(
    ctx: &MasterContext,
    name: &str,
    new: &Resolved,
) -> Result<Option<Warning>, ApiError> {
    let (state, new) = (ctx.consensus.state(), new.manifest.bytes.clone());
    let current = state
        .pin(name)
        .and_then(|pin| state.blob(&pin.current.content.manifest));
    let Some(old) = current.cloned() else {
        return Ok(None);
    };
    let bytes = old.len() + new.len();
    let check = move || {
        let both = [
            Manifest::decode(&old).ok()?.files,
            Manifest::decode(&new).ok()?.files,
        ];
        let [old, new] = both
            .each_ref()
            .map(|files| Vec::from_iter(files.iter().map(|file| (&*file.path, file.size_bytes))));
        let detail = format!(
            "it has {}, unlike the pin's current version",
            lost_in_update(&old, &new)?
        );
        Some(Warning::new(WarningCode::MissingShard, detail))
    };
    ctx.slots.parse(bytes, check).await
}

/// Warns if an update to another version omits an option that selected the files of the pin's latest one.
pub(super) fn dropped_filters(
    state: &State,
    name: &str,
    model: &ModelRef,
    options: &SourceOptions,
) -> Option<Warning> {
    let pin = state.pin(name)?;
    let latest = Some(&pin.latest().content.model).filter(|latest| *latest != model)?;
    let dropped = match state.pin_request(name, latest) {
        Some((_, earlier)) => {
            // Options of kind `Other` are defined by the caller, and are compared only by their first word.
            let is_kept = |(kind, text): (_, &str)| {
                let is_same = |other: &str| {
                    kind != OptionKind::Other || other.split(' ').next() == text.split(' ').next()
                };
                options
                    .filters()
                    .any(|(other, text)| other == kind && is_same(text))
            };
            let dropped = earlier.filters().filter(|option| !is_kept(*option));
            Vec::from_iter(dropped.map(|(_, text)| text)).join(" ")
        }
        // An earlier release did not record the filters, but a subset revision shows that there were some.
        None if is_subset(latest) && options.filters().next().is_none() => "--include or --exclude".into(),
        None => String::new(),
    };
    let detail = format!(
        "pin {name}: this update drops the filters of the version before it ({dropped}), and may stage more files. Repeat them with each source"
    );
    (!dropped.is_empty()).then(|| Warning::new(WarningCode::FiltersDropped, detail))
}

/// Warns if the update gets another id because it omits the option that named the pin's latest version.
pub(super) fn dropped_model_id(
    state: &State,
    name: &str,
    model: &ModelRef,
    options: &SourceOptions,
) -> Option<Warning> {
    let latest = &state.pin(name)?.latest().content.model;
    let was_named = state.pin_request(name, latest)?.1.has(OptionKind::ModelId);
    let is_dropped = was_named && !options.has(OptionKind::ModelId) && latest.model_id != model.model_id;
    let detail = format!(
        "pin {name}: this update has the model id {}, so engines that load {1} keep the old version. Repeat --model-id {1} with each source",
        cut(&model.model_id),
        cut(&latest.model_id)
    );
    is_dropped.then(|| Warning::new(WarningCode::ModelIdDropped, detail))
}

/// Warns if the version would hide the pin from a team that created or updated it.
pub(super) fn leaves_scope(state: &State, name: &str, model: &ModelRef) -> Option<Warning> {
    let (token, _) = state
        .pin_scopes(name)
        .filter(|_| state.team_of_pin(name).is_none())
        .find(|(_, scope)| !scope.has_model(&model.model_id))?;
    Some(Warning::new(
        WarningCode::PinLeavesScope,
        format!(
            "pin {name}: {} is outside the scope of token '{token}', which loses the pin while it keeps this version. To undo \
             that, roll back and set --keep 1",
            cut(&model.model_id)
        ),
    ))
}
