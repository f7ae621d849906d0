//! `pin confirm`: after a restore, lets the nodes link the backup's versions.

use super::output::label;
use crate::{
    api::Api,
    error::Failure,
    output::{Format, names, note, print},
    prompt,
};
use mooncake_proto::{
    api::{ConfirmPin, PinDetails, PinTeam},
    text::escape,
};

pub(super) async fn run(api: &Api, named: &[String], is_sure: bool, format: Format) -> Result<(), Failure> {
    let waiting = find_waiting(api, named).await?;
    for details in &waiting {
        let comparison = comparison(details).unwrap_or_default();
        note(format!("pin {}: {comparison}", details.pin.name));
    }
    let question = "Move these pins to the backup's versions, and reload their engines?";
    let advice = "Update each pin that should keep a newer version, then run `mooncakectl pin confirm --yes`";
    if !(waiting.is_empty() || is_sure || prompt::confirm(question, advice)?) {
        return Err(Failure::usage(format!("no pin was confirmed. {advice}")));
    }
    let mut confirmed = Vec::new();
    for PinDetails { pin, .. } in waiting {
        let request = ConfirmPin {
            version: None,
            if_generation: Some(pin.generation),
        };
        api.confirm_pin(&pin.name, &request).await?;
        confirmed.push(pin.name);
    }
    print(
        format,
        &serde_json::json!({"confirmed": confirmed}),
        |_| match confirmed.is_empty() {
            true if named.is_empty() => "no pin waits for a confirmation".into(),
            true => format!("already confirmed: {}", names(named)),
            false => format!("confirmed: {}", names(&confirmed)),
        },
    );
    Ok(())
}

/// Returns the `named` pins that await confirmation. Without names, it returns all such pins that the caller may
/// change.
async fn find_waiting(api: &Api, named: &[String]) -> Result<Vec<PinDetails>, Failure> {
    let mut candidates = named.to_vec();
    if named.is_empty() {
        let pins = api.pins().await?.pins.into_iter();
        let own = pins.filter(|it| it.rollout.unconfirmed.is_some() && it.team != Some(PinTeam::Other));
        candidates.extend(own.map(|details| details.pin.name));
    }
    let mut waiting = Vec::new();
    for name in candidates {
        waiting.extend(Some(api.pin(&name).await?).filter(|it| it.rollout.unconfirmed.is_some()));
    }
    Ok(waiting)
}

/// Compares the backup's version with what the nodes link, if the pin awaits confirmation.
pub(super) fn comparison(details: &PinDetails) -> Option<String> {
    let (pin, rollout) = (&details.pin, &details.rollout);
    let unconfirmed = rollout.unconfirmed.as_ref()?;
    let label = |model| label(&details.versions, model);
    let good = rollout
        .good_version
        .as_ref()
        .filter(|_| rollout.links_good_version);
    let mut text = format!("the backup has {}", label(good.unwrap_or(&pin.current.model_ref)));
    if let Some(update) = &pin.pending {
        text += &match rollout.held {
            true => format!(", with an update to {} that stays held", label(&update.model_ref)),
            false => format!(", with a pending update to {}", label(&update.model_ref)),
        };
    }
    for link in &unconfirmed.links {
        text += &format!(". {} is linked on {}", label(&link.model_ref), names(&link.nodes));
    }
    if !unconfirmed.silent_nodes.is_empty() {
        let nodes = names(&unconfirmed.silent_nodes);
        text += &format!(". No link is reported by {nodes} (down or empty)");
    }
    Some(escape(&text).into())
}
