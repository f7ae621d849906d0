//! How a pin's update proceeds, and which of its versions engines are using.

use super::PinVersionView;
use crate::{
    ids::{ModelRef, NodeId},
    text::cut,
};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use std::{fmt, str::FromStr};
use utoipa::{
    PartialSchema, ToSchema,
    openapi::{ObjectBuilder, OneOfBuilder, RefOr, Schema, Type},
};

/// The prefix of a source that names a staged version: `model://ID@REVISION`, optionally with `?format=F&provider=P`.
pub const MODEL_SCHEME: &str = "model://";
/// The prefix of a source that names the current version of a pin: `pin://NAME`.
pub const PIN_SCHEME: &str = "pin://";
/// The maximum number of (version, node) pairs in a [`PinUse`].
pub const MAX_PIN_USES: usize = 1024;

/// How many of a pin's nodes must have an update before it becomes current.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MinReady {
    /// This many nodes, or all of them if the pin has fewer.
    Nodes(u32),
    /// This percentage of the nodes, rounded up.
    Percent(u32),
}

impl MinReady {
    /// All of the pin's nodes, which is the default.
    pub const ALL: Self = Self::Percent(100);

    /// How many of `nodes` must have the update.
    pub fn of(self, nodes: u64) -> u64 {
        match self {
            Self::Nodes(count) => nodes.min(count.into()),
            Self::Percent(percent) => (nodes * u64::from(percent)).div_ceil(100),
        }
    }
}

impl Default for MinReady {
    fn default() -> Self {
        Self::ALL
    }
}

impl FromStr for MinReady {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        match (text.strip_suffix('%').map(|n| n.trim_end().parse()), text.parse()) {
            (Some(Ok(percent @ 1..=100)), _) => Ok(Self::Percent(percent)),
            (None, Ok(count @ 1..)) => Ok(Self::Nodes(count)),
            _ if text.eq_ignore_ascii_case("all") => Ok(Self::ALL),
            _ => Err(format!(
                "{:?} is neither a number, such as 3, nor a whole percentage from 1% to 100%",
                cut(text)
            )),
        }
    }
}

impl fmt::Display for MinReady {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nodes(count) => write!(f, "{count}"),
            Self::Percent(percent) => write!(f, "{percent}%"),
        }
    }
}

// This text form is stored in snapshots and the Raft log.
impl Serialize for MinReady {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for MinReady {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = match deserializer.is_human_readable() {
            true => match serde_json::Value::deserialize(deserializer)? {
                serde_json::Value::String(text) => text,
                other => other.to_string(),
            },
            false => String::deserialize(deserializer)?,
        };
        text.parse().map_err(de::Error::custom)
    }
}

impl PartialSchema for MinReady {
    fn schema() -> RefOr<Schema> {
        let text = ObjectBuilder::new().schema_type(Type::String);
        OneOfBuilder::new()
            .description(Some("A number, or a share such as `90%`"))
            .item(ObjectBuilder::new().schema_type(Type::Integer).minimum(Some(1)))
            .item(text.pattern(Some("^([1-9][0-9]{0,8}|[1-9][0-9]?%|100%)$")))
            .into()
    }
}

impl ToSchema for MinReady {}

/// Why the links of a restored pin do not move.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Unconfirmed {
    /// What the connected nodes link. Only the response for a single pin has this and `silent_nodes`.
    pub links: Vec<VersionUse>,
    /// The nodes that linked the pin according to the backup, and have reported no link.
    pub silent_nodes: Vec<NodeId>,
}

/// Lets the nodes of a restored pin link what the backup had.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ConfirmPin {
    /// Only this version. Default: all that the pin keeps, including a pending update.
    pub version: Option<ModelRef>,
    /// Refuse unless the pin has this generation.
    pub if_generation: Option<u64>,
}

/// The state of a pin's rollout.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct PinRollout {
    /// Changes with the pin and its progress. Pass it as `since` to wait for a change.
    pub version: u64,
    /// How many nodes must have an update before it becomes current.
    pub min_ready: MinReady,
    /// How many of its engines reloads may make unavailable.
    pub max_reloading: super::MaxReloading,
    /// The failure that keeps further engines from reloading.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reloads_stopped: Option<String>,
    /// The last version with which most engines were healthy. It is kept even beyond `keep`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub good_version: Option<ModelRef>,
    /// Nodes link the good version, because the rollout has stopped and no engine serves the current one.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub links_good_version: bool,
    /// The pin was restored from a backup, and its links stay as they are until it is confirmed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unconfirmed: Option<Unconfirmed>,
    /// The pending version waits to be promoted. The pin is `ready` once that would switch immediately.
    pub held: bool,
    /// Since when the pin has had an update pending without switching, in RFC 3339.
    pub pending_since: Option<String>,
    /// An earlier update that finishes first. `pending` is queued behind it.
    pub ahead: Option<PinVersionView>,
    /// Nodes that are no longer selected, and keep their link until their replacements have one.
    pub leaving_nodes: Vec<NodeId>,
    /// What was last sent to `POST /api/v1/pins/{name}/use`.
    pub in_use: Vec<VersionUse>,
}

/// The position in the log at which an update began, for the `began` of the request that makes it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct UpdateBegun {
    /// Null before cluster version 14, where updates have no order.
    pub began: Option<u64>,
}

/// The code of the warning that a request left the pin alone because of [`super::PinRequest::unless_superseded`].
pub const SUPERSEDED: &str = super::WarningCode::Superseded.name();

/// Replaces the list of nodes on which engines use a pin. Those that it matches get it, also beyond its `count`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PinUse {
    /// At most 1,024 nodes in total. Unknown nodes are ignored, and a version that is not kept counts as the current one.
    pub versions: Vec<VersionUse>,
}

/// The nodes that need one version of a pin.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VersionUse {
    /// The version.
    pub model_ref: ModelRef,
    /// Their ids.
    pub nodes: Vec<NodeId>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn min_ready_rounds_percentages_up_caps_counts_and_rejects_invalid_values() {
        for (json, nodes, needed) in [
            ("\"90%\"", 10, 9),
            ("\"90%\"", 3, 3),
            ("\"1%\"", 3, 1),
            ("2", 3, 2),
            ("\"5\"", 3, 3),
        ] {
            let min_ready: MinReady = serde_json::from_str(json).unwrap();
            assert_eq!(min_ready.of(nodes), needed, "{json}");
        }
        for json in ["0", "-1", "0.9", "\"0%\"", "\"101%\"", "\"99.5%\"", "\"\"", "[]"] {
            assert!(serde_json::from_str::<MinReady>(json).is_err(), "{json}");
        }
    }
}
