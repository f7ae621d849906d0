//! Finds the tokens that expire soon, or await confirmation after a restore.

use super::{report::Check, survey::Survey};

pub(super) fn expiry(survey: &Survey, check: &mut Check) {
    let Some(tokens) = check.require("the tokens", &survey.tokens) else {
        return;
    };
    check.summary = format!("none of {} checked expires soon", tokens.len());
    let expired = tokens.iter().filter(|(_, limits)| limits.expired).count();
    if expired > 0 {
        check.summary += &format!("; {expired} expired, see `mooncakectl token list`");
    }
    let unconfirmed = tokens.iter().filter(|(_, limits)| limits.unconfirmed).count();
    if unconfirmed > 0 {
        check.warn(
            "tokens_unconfirmed",
            format!(
                "{unconfirmed} of the tokens were restored from a backup, and do not work until confirmed"
            ),
            "Revoke those that were revoked after the backup, then run `mooncakectl token confirm`",
        );
    }
    for (name, limits) in tokens
        .iter()
        .filter(|(_, limits)| limits.expires_soon && !limits.expired)
    {
        check.warn(
            "token_expiring",
            format!("token {name} expires at {}", limits.expires_at.as_deref().unwrap_or_default()),
            "Have an admin create its replacement with `mooncakectl token create`, and revoke it once it is unused",
        );
    }
}
