//! What commands say about a pin that waits for a confirmation after a restore.

/// Returns advice on how to end the pin's wait for a confirmation.
pub(crate) fn advice(pin: &str) -> String {
    format!(
        "Run `mooncakectl pin confirm {pin}` to move the links to the backup's version. Or update the pin to the version \
         that it should have, or delete it"
    )
}

/// Explains why the pin's links do not move, and how to change that.
pub(crate) fn explanation(pin: &str) -> String {
    format!(
        "pin {pin} was restored from a backup, and its links do not move yet. {}",
        advice(pin)
    )
}
