//! How much memory this process may pin. Memory that is registered with a device counts against the locked-memory
//! limit.

/// The bit of `CapEff` in `/proc/self/status` that lifts the locked-memory limit.
const CAP_IPC_LOCK: u32 = 14;
/// Advice for error messages on how to raise the locked-memory limit, or to stay below it.
pub(crate) const REMEDY: &str = "set LimitMEMLOCK=infinity in the systemd unit (`ulimit -l unlimited` in a shell, \
     `--ulimit memlock=-1` for a container), or lower --rdma-memory";

/// How much memory this process may pin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Memlock {
    /// There is no limit, or the process has the privilege to exceed it.
    Unlimited,
    /// The limit in bytes.
    Bytes(u64),
}

impl Memlock {
    /// Whether `bytes` are within the limit.
    pub fn allows(self, bytes: usize) -> bool {
        match self {
            Self::Unlimited => true,
            Self::Bytes(limit) => limit >= bytes as u64,
        }
    }

    /// Reads the limit of this process.
    pub fn read() -> Self {
        let mut limit = libc::rlimit {
            rlim_cur: 0,
            rlim_max: 0,
        };
        // SAFETY: `limit` is an initialized local `rlimit` that only this call writes.
        let rc = unsafe { libc::getrlimit(libc::RLIMIT_MEMLOCK, &mut limit) };
        let read = |file| std::fs::read_to_string(format!("/proc/self/{file}")).ok();
        let is_privileged = may_lock(read("status").as_deref(), read("uid_map").as_deref());
        if rc != 0 || limit.rlim_cur == libc::RLIM_INFINITY || is_privileged {
            return Self::Unlimited;
        }
        Self::Bytes(limit.rlim_cur)
    }
}

/// Whether `/proc/self/status` and `/proc/self/uid_map` show that the process has `CAP_IPC_LOCK` in the initial user
/// namespace. In another namespace, such as a rootless container's, the capability does not lift the locked-memory
/// limit.
fn may_lock(status: Option<&str>, uid_map: Option<&str>) -> bool {
    let has_capability = status
        .unwrap_or_default()
        .lines()
        .find_map(|line| line.strip_prefix("CapEff:"))
        .and_then(|hex| u64::from_str_radix(hex.trim(), 16).ok())
        .is_some_and(|bits| bits >> CAP_IPC_LOCK & 1 == 1);
    // The initial namespace maps every user id to itself. A kernel without user namespaces has no `uid_map`.
    let is_first = uid_map.is_none_or(|map| map.split_whitespace().eq(["0", "0", "4294967295"]));
    has_capability && is_first
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cap_ipc_lock_lifts_the_limit_only_in_the_initial_user_namespace() {
        let first = Some("         0          0 4294967295\n");
        let all = Some("Name:\tx\nCapEff:\t000001ffffffffff\n");
        assert!(may_lock(all, first) && may_lock(all, None));
        assert!(may_lock(Some("CapEff:\t0000000000004000\n"), first));
        assert!(!may_lock(Some("CapEff:\t0000000000000000\n"), first));
        let usual = Some("CapEff:\t00000000a00425fb\n");
        assert!(!may_lock(usual, first), "a container's usual ones");
        assert!(!may_lock(Some(""), first) && !may_lock(None, None));
        for inner in ["0 1000 1\n", "0 1000 1\n1 100000 65536\n", ""] {
            assert!(
                !may_lock(all, Some(inner)),
                "root of a namespace of its own: {inner}"
            );
        }
    }
}
