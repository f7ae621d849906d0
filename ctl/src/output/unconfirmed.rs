//! What commands say about a pin that waits for a confirmation after a restore.

/// What ends the wait.
pub(crate) fn advice(pin: &str) -> String {
    format!(
        "Run `mooncakectl pin confirm {pin}` to move the links to the backup's version. Or update the pin to the version \
         that it should have, or delete it"
    )
}

/// Why the pin's links do not move, and what ends that.
pub(crate) fn explanation(pin: &str) -> String {
    format!(
        "pin {pin} was restored from a backup, and its links do not move yet. {}",
        advice(pin)
    )
}
