//! Collects the validation errors of a request, in bounded memory.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The maximum number of validation errors listed in one response. The rest are only counted, so that the response to a
/// broken 64 MiB body stays small.
pub(crate) const MAX_FAULTS: usize = 100;

/// One fault of a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Fault {
    /// RFC 6901 pointer to the member at fault.
    pub pointer: String,
    /// Stable, for programs.
    pub code: String,
    /// For a person: what is wrong and what would be right.
    pub detail: String,
}

/// The validation errors of one request. The first [`MAX_FAULTS`] are stored, and the others are only counted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Faults {
    listed: Vec<Fault>,
    count: usize,
}

impl Faults {
    /// Adds a validation error for the field at the JSON pointer `pointer`.
    pub fn push(&mut self, pointer: impl Into<String>, code: &str, detail: impl Into<String>) {
        self.count += 1;
        if self.listed.len() < MAX_FAULTS {
            self.listed.push(Fault {
                pointer: pointer.into(),
                code: code.into(),
                detail: detail.into(),
            });
        }
    }

    /// Counts `more` errors without storing their text. Call this only if [`Faults::is_full`] is true.
    pub(crate) fn count_more(&mut self, more: usize) {
        self.count += more;
    }

    /// Whether a further error would only be counted, and not stored.
    pub fn is_full(&self) -> bool {
        self.listed.len() >= MAX_FAULTS
    }

    /// Whether there are no errors.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Appends the errors of `other`.
    pub fn append(&mut self, other: Self) {
        let room = MAX_FAULTS.saturating_sub(self.listed.len());
        self.listed.extend(other.listed.into_iter().take(room));
        self.count += other.count;
    }

    /// The list for a response: the stored errors and, if there were more, a final entry that says how many.
    pub fn into_vec(self) -> Vec<Fault> {
        let Self { mut listed, count } = self;
        let more = count - listed.len();
        if more > 0 {
            listed.push(Fault {
                pointer: String::new(),
                code: "too_many_faults".into(),
                detail: format!("{more} more validation errors are not listed"),
            });
        }
        listed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_beyond_the_limit_are_counted_in_one_final_entry() {
        let many = |n: usize| {
            let mut faults = Faults::default();
            (0..n).for_each(|i| faults.push(format!("/{i}"), "x", "y"));
            faults
        };
        assert!(many(0).is_empty() && many(0).into_vec().is_empty());
        assert_eq!(many(MAX_FAULTS).into_vec().len(), MAX_FAULTS);
        let mut all = many(60);
        all.append(many(250));
        all.count_more(5);
        let listed = all.into_vec();
        assert_eq!(listed.len(), MAX_FAULTS + 1);
        assert_eq!(listed[60].pointer, "/0");
        assert_eq!(
            listed[MAX_FAULTS].detail,
            "215 more validation errors are not listed"
        );
    }
}
