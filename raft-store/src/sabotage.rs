//! Bugs that tests inject into a whole process, to verify that their checkers detect them.
//!
//! Without the feature `sabotage`, which no release build can have, these functions do nothing.

#[cfg(all(feature = "sabotage", not(debug_assertions)))]
compile_error!("the feature `sabotage` breaks the product on purpose: it exists in debug builds only");

/// The environment variable that lists the bugs to inject, separated by commas.
#[cfg(feature = "sabotage")]
const SWITCHES: &str = "MOONCAKE_SABOTAGE";

/// Whether a test has asked for `rule` to be broken. Call this once, at startup.
pub fn is_broken(rule: &str) -> bool {
    #[cfg(feature = "sabotage")]
    if std::env::var(SWITCHES).is_ok_and(|rules| rules.split(',').any(|r| r == rule)) {
        tracing::warn!(rule, "this process breaks a rule on purpose");
        return true;
    }
    let _ = rule;
    false
}

/// Blocks this thread while the file `$MOONCAKE_STALLS/PART-PID` exists.
pub fn stall(part: &str) {
    #[cfg(feature = "sabotage")]
    if let Ok(dir) = std::env::var("MOONCAKE_STALLS") {
        while std::fs::exists(format!("{dir}/{part}-{}", std::process::id())).unwrap_or(false) {
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
    }
    let _ = part;
}
