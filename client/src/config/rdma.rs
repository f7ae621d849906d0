//! The flags that choose the transport between nodes and configure RDMA devices.

use clap::ValueEnum;
use mooncake_rdma::{Config, Mtu, connection::MAX_DEPTH, memlock::Memlock, pool::MAX_SLAB_BYTES};
use std::time::Duration;

/// The upper limit of `--rdma-spin-us`. A task that busy-polls for completions occupies a thread of the runtime.
const MAX_SPIN_US: u64 = 1_000;
/// The lower limit of `--rdma-memory`: two blocks of the largest size in each direction.
const MIN_MEMORY_BYTES: usize = 4 * MAX_SLAB_BYTES;
/// The upper limit of `--rdma-memory`. More memory makes no transfer faster.
const MAX_MEMORY_BYTES: usize = 16 << 30;

/// How blocks go between this node and others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum TransportChoice {
    /// Use RDMA with peers that support it, otherwise TCP.
    Auto,
    /// Like auto, but fail to start if RDMA is unavailable.
    Rdma,
    /// Use TCP only.
    Tcp,
}

/// The flags of RDMA.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "RDMA")]
pub(crate) struct RdmaArgs {
    /// Transport for blocks between nodes. If an RDMA device fails, transfers continue over TCP. TLS does not encrypt
    /// blocks sent by RDMA [default: tcp with TLS, otherwise auto]
    #[arg(long, value_name = "TRANSPORT", ignore_case = true)]
    pub transport: Option<TransportChoice>,

    /// RDMA device to use, e.g. mlx5_0; repeatable [default: all]
    #[arg(long, value_name = "NAME")]
    pub rdma_device: Vec<String>,

    /// Port to use on each RDMA device [default: all]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..))]
    pub rdma_port: Option<u8>,

    /// GID table index [default: prefer RoCE v2 with IPv4; link-local addresses last]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8))]
    pub rdma_gid_index: Option<u8>,

    /// Maximum path MTU: 256, 512, 1024, 2048 or 4096 [default: the largest that both ports support]
    #[arg(long, value_name = "BYTES", value_parser = mtu)]
    pub rdma_mtu: Option<u32>,

    /// Maximum registered memory, split equally between send and receive buffers [default: 512MiB, or 128MiB if
    /// locked memory is limited]
    #[arg(long, value_name = "SIZE", default_value = default_memory(Memlock::read()), hide_default_value = true, value_parser = memory)]
    pub rdma_memory: usize,

    /// Maximum concurrent block reads per peer
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_DEPTH)))]
    pub rdma_depth: u32,

    /// Busy-poll for completions this long before sleeping. Trades CPU time for latency
    #[arg(long, value_name = "MICROSECONDS", default_value_t = 0, value_parser = clap::value_parser!(u64).range(..=MAX_SPIN_US))]
    pub rdma_spin_us: u64,

    /// Traffic class of RDMA packets: the DSCP value times four
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub rdma_traffic_class: u8,

    /// Service level of RDMA packets, 0 to 15
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u8).range(..=15))]
    pub rdma_service_level: u8,

    /// InfiniBand partition key (not a table index), e.g. 0x8001 [default: each port's first partition]
    #[arg(long, value_name = "KEY", value_parser = pkey)]
    pub rdma_pkey: Option<u16>,

    /// Do not request PCIe relaxed ordering for registered memory
    #[arg(long)]
    pub rdma_strict_ordering: bool,
}

impl RdmaArgs {
    /// The RDMA settings, or `None` if only TCP is to be used.
    pub(crate) fn config(&self) -> Option<Config> {
        (self.transport != Some(TransportChoice::Tcp)).then(|| Config {
            devices: self.rdma_device.clone(),
            port: self.rdma_port,
            gid_index: self.rdma_gid_index.map(u32::from),
            mtu: self.rdma_mtu.and_then(Mtu::from_bytes),
            traffic_class: self.rdma_traffic_class,
            memory_bytes: self.rdma_memory,
            depth: self.rdma_depth,
            spin: Duration::from_micros(self.rdma_spin_us),
            service_level: self.rdma_service_level,
            pkey: self.rdma_pkey,
            strict_ordering: self.rdma_strict_ordering,
        })
    }
}

/// The default of `--rdma-memory`. One peer may use an eighth of the memory, so the default depth needs 512 MiB with
/// the largest blocks. A finite locked-memory limit may have been sized for 128 MiB, and exceeding it would turn RDMA
/// off.
fn default_memory(limit: Memlock) -> &'static str {
    match limit {
        Memlock::Unlimited => "512MiB",
        Memlock::Bytes(_) => "128MiB",
    }
}

fn pkey(text: &str) -> Result<u16, String> {
    let key = match text.to_ascii_lowercase().strip_prefix("0x") {
        Some(hex) => u16::from_str_radix(hex, 16),
        None => text.parse(),
    };
    key.ok()
        .filter(|key| key & 0x7fff != 0)
        .ok_or_else(|| "expected a partition key from 0x0001 to 0xffff, other than 0x8000".to_owned())
}

fn mtu(text: &str) -> Result<u32, String> {
    let bytes = text.parse().ok().filter(|b| Mtu::from_bytes(*b).is_some());
    bytes.ok_or_else(|| "an RDMA MTU is 256, 512, 1024, 2048 or 4096".to_owned())
}

fn memory(text: &str) -> Result<usize, String> {
    match usize::try_from(mooncake_runtime::units::size(text)?).ok() {
        Some(bytes) if (MIN_MEMORY_BYTES..=MAX_MEMORY_BYTES).contains(&bytes) => Ok(bytes),
        _ => Err(format!(
            "give {} MiB to {} GiB",
            MIN_MEMORY_BYTES >> 20,
            MAX_MEMORY_BYTES >> 30
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(flags: &str) -> Result<Config, clap::Error> {
        use clap::{Args, FromArgMatches};
        let command = RdmaArgs::augment_args(clap::Command::new("test").no_binary_name(true));
        let matches = command.try_get_matches_from(flags.split_whitespace())?;
        Ok(RdmaArgs::from_arg_matches(&matches)?.config().unwrap())
    }

    #[test]
    fn invalid_partition_key_or_service_level_is_rejected() {
        let fabric = |flags| {
            parse(flags)
                .map(|c| (c.service_level, c.pkey, c.strict_ordering))
                .unwrap()
        };
        assert_eq!(fabric(""), (0, None, false));
        assert_eq!(
            fabric("--rdma-pkey 0x800A --rdma-service-level 15 --rdma-strict-ordering"),
            (15, Some(0x800a), true)
        );
        assert_eq!(pkey("32769"), Ok(0x8001));
        for wrong in [
            "pkey=0",
            "pkey=0x8000",
            "pkey=0x10000",
            "pkey=ffff",
            "service-level=16",
        ] {
            assert!(parse(&format!("--rdma-{wrong}")).is_err(), "{wrong}");
        }
    }

    #[test]
    fn default_rdma_memory_fits_the_default_number_of_concurrent_reads_per_peer() {
        let bytes = |limit| memory(default_memory(limit)).unwrap();
        let device = [mooncake_rdma::fake::FakeDevice::new()];
        let node = mooncake_rdma::fake::start(&device, |c| c.memory_bytes = bytes(Memlock::Unlimited));
        assert_eq!(
            node.granted_bytes_per_peer(),
            parse("").unwrap().depth as usize * MAX_SLAB_BYTES
        );
        assert_eq!(bytes(Memlock::Bytes(132 << 20)), 128 << 20);
    }

    #[test]
    fn rdma_memory_flag_accepts_units_and_rejects_sizes_out_of_range() {
        assert_eq!(memory("128MiB"), Ok(128 << 20));
        assert_eq!(memory("16777216"), Ok(16 << 20));
        assert_eq!(memory("1gib"), Ok(1 << 30));
        for wrong in ["", "8MiB", "17GiB", "x", "-1"] {
            assert!(memory(wrong).is_err(), "{wrong}");
        }
        assert_eq!(mtu("1024"), Ok(1024));
        assert!(mtu("1500").is_err());
    }
}
