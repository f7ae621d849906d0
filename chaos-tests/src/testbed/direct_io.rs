//! The nodes' `--direct-io` setting.

use super::Testbed;

/// Whether nodes write models with direct I/O.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum DirectIo {
    /// The node decides.
    #[default]
    Auto,
    /// Bypass the page cache.
    On,
    /// Use the page cache.
    Off,
}

impl DirectIo {
    /// The value of the flag.
    pub fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::On => "on",
            Self::Off => "off",
        }
    }
}

impl Testbed {
    /// Sets the nodes' direct I/O mode. Call it before starting them. It uses an environment variable, because older
    /// releases refuse the flag.
    pub fn set_direct_io(&mut self, mode: DirectIo) {
        for client in &mut self.cluster.clients {
            client.set_env("MOONCAKE_CLIENT_DIRECT_IO", mode.name());
        }
    }
}
