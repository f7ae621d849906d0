//! One measured value, and the decision whether it meets its target.

use serde::Serialize;
use serde_json::Value;
use std::fmt;

/// The range in which a measured value must lie.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Target {
    /// The value must not exceed this limit.
    AtMost(f64),
    /// The value must be less than this limit.
    Below(f64),
    /// The value must reach this limit.
    AtLeast(f64),
    /// The value must exceed this limit.
    Above(f64),
    /// The value must equal this number.
    Exactly(f64),
}

impl Target {
    /// The target for a count of events that must not happen.
    pub const ZERO: Self = Self::Exactly(0.0);

    fn is_met_by(self, value: f64) -> bool {
        match self {
            Self::AtMost(limit) => value <= limit,
            Self::Below(limit) => value < limit,
            Self::AtLeast(limit) => value >= limit,
            Self::Above(limit) => value > limit,
            Self::Exactly(wanted) => value == wanted,
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (relation, limit) = match self {
            Self::AtMost(limit) => ("≤", limit),
            Self::Below(limit) => ("<", limit),
            Self::AtLeast(limit) => ("≥", limit),
            Self::Above(limit) => (">", limit),
            Self::Exactly(wanted) => ("=", wanted),
        };
        write!(f, "{relation} {}", (limit * 1000.0).round() / 1000.0)
    }
}

/// A named value with an optional target. The name includes the unit, and is both the JSON field and the table heading.
#[derive(Clone, Debug)]
pub struct Measurement {
    pub(super) name: String,
    pub(super) value: Option<f64>,
    pub(super) target: Option<Target>,
    is_count: bool,
    is_required: bool,
    explanation: Option<String>,
}

impl Measurement {
    /// Creates a measurement without a target. `None`, or a ratio of zero to zero, means that nothing was measured.
    pub fn new(name: impl Into<String>, value: impl Into<Option<f64>>) -> Self {
        Self {
            name: name.into(),
            value: value.into().filter(|value| !value.is_nan()),
            target: None,
            is_count: false,
            is_required: false,
            explanation: None,
        }
    }

    /// Like [`Self::new`], for a whole number.
    pub fn count(name: impl Into<String>, count: impl Into<Option<u64>>) -> Self {
        Self {
            is_count: true,
            ..Self::new(name, count.into().map(|count| count as f64))
        }
    }

    /// Sets the target, which applies only if there is a value.
    pub fn target(mut self, target: impl Into<Option<Target>>) -> Self {
        self.target = target.into();
        self
    }

    /// Sets a target that is also missed if there is no value.
    pub fn require(mut self, target: impl Into<Option<Target>>) -> Self {
        self.is_required = true;
        self.target(target)
    }

    /// Adds a cause or a remedy to the message that is shown if the target is missed.
    pub fn explain(mut self, explanation: Option<impl Into<String>>) -> Self {
        self.explanation = explanation.map(Into::into);
        self
    }

    /// Returns a message if the target was missed.
    pub(super) fn miss(&self) -> Option<String> {
        let (name, target) = (&self.name, self.target?);
        let found = match self.value {
            Some(value) if !target.is_met_by(value) => format!("is {self}"),
            None if self.is_required => "has no value".to_owned(),
            _ => return None,
        };
        let message = format!("{name} {found}, but must be {target}");
        Some(match &self.explanation {
            Some(explanation) => format!("{message}: {explanation}"),
            None => message,
        })
    }

    pub(super) fn json(&self) -> Value {
        match self.is_count {
            true => self.value.map(|count| count as u64).into(),
            false => self.value.into(),
        }
    }
}

/// Shows a count in full, and any other value with about four significant digits.
impl fmt::Display for Measurement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(value) = self.value else {
            return f.write_str("–");
        };
        let decimals = match value {
            _ if self.is_count => 0,
            ..10.0 => 3,
            ..100.0 => 2,
            ..1000.0 => 1,
            _ => 0,
        };
        write!(f, "{value:.decimals$}")
    }
}

#[cfg(test)]
mod tests {
    use super::{Target::*, *};

    #[test]
    fn only_inclusive_targets_are_met_at_their_limit() {
        for (target, expected) in [
            (AtMost(2.0), [true, true, false]),
            (Below(2.0), [true, false, false]),
            (AtLeast(2.0), [false, true, true]),
            (Above(2.0), [false, false, true]),
            (Exactly(2.0), [false, true, false]),
        ] {
            assert_eq!([1.0, 2.0, 3.0].map(|value| target.is_met_by(value)), expected);
        }
    }

    #[test]
    fn absent_value_misses_only_a_required_target() {
        for value in [None, Some(f64::NAN)] {
            let absent = Measurement::new("ratio", value);
            assert_eq!(absent.clone().target(AtMost(1.1)).miss(), None);
            assert_eq!(absent.clone().require(None).miss(), None);
            let miss = absent.require(AtMost(1.1)).miss().unwrap();
            assert_eq!(miss, "ratio has no value, but must be ≤ 1.1");
        }
    }

    #[test]
    fn missed_target_message_gives_the_value_the_limit_and_the_explanation() {
        let failed = Measurement::count("failed", 3).target(Target::ZERO);
        let miss = failed.explain(Some("status 503")).miss().unwrap();
        assert_eq!(miss, "failed is 3, but must be = 0: status 503");
    }
}
