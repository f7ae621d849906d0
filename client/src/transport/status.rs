//! The transport status that this node reports to the masters, which show it to operators.

use super::{RDMA, TCP};
use mooncake_proto::pb::session as pb;
use mooncake_rdma::{Rdma, preflight::Report};
use std::sync::Arc;
use tokio::sync::watch;

/// Why a node with TLS leaves its cards unused, and the remedy.
pub(crate) const RDMA_OFF_UNDER_TLS: &str = "RDMA is off, because TLS would not encrypt the blocks; set --transport auto to use \
    the cards on a trusted fabric, or --transport tcp to keep them unused";

/// The node's transports, and why it does not use a device that it has.
#[derive(Clone, Debug, Default)]
pub(crate) enum TransportStatus {
    /// The node uses only TCP, and is not expected to use RDMA.
    #[default]
    Tcp,
    /// The node has RDMA devices, but uses only TCP because TLS is enabled.
    RdmaOffUnderTls,
    /// The node uses RDMA whenever the latest device report shows that it is usable.
    Rdma(watch::Receiver<Arc<Report>>),
}

impl TransportStatus {
    /// The status of a node that may use RDMA.
    pub(crate) fn new(rdma: &Rdma) -> Self {
        Self::Rdma(rdma.reports())
    }

    /// The status of a node that does not use RDMA because TLS is enabled.
    pub(crate) fn under_tls(has_devices: bool) -> Self {
        if has_devices {
            Self::RdmaOffUnderTls
        } else {
            Self::Tcp
        }
    }

    /// The current transports and problems.
    pub(crate) fn now(&mut self) -> pb::Transports {
        let off = |cause: &str| format!("{RDMA}-off:{cause}");
        let (rdma, problems) = match self {
            Self::Tcp => (None, Vec::new()),
            Self::RdmaOffUnderTls => (Some(off("tls")), vec![RDMA_OFF_UNDER_TLS.to_owned()]),
            Self::Rdma(reports) => {
                let report = reports.borrow_and_update();
                let rdma = match report.hindrance() {
                    None => Some(RDMA.to_owned()),
                    Some(cause) => report.is_expected.then(|| off(cause)),
                };
                (rdma, report.problems())
            }
        };
        let names = [TCP.to_owned()].into_iter().chain(rdma).collect();
        pb::Transports { names, problems }
    }

    /// Waits until [`TransportStatus::now`] may have changed.
    pub(crate) async fn changed(&mut self) {
        if let Self::Rdma(reports) = self
            && reports.changed().await.is_ok()
        {
            return;
        }
        std::future::pending().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mooncake_rdma::fake::FakeDevice;
    use std::time::Duration;

    #[tokio::test]
    async fn status_follows_a_device_that_fails_and_recovers() {
        assert_eq!(TransportStatus::default().now().names, [TCP]);
        let device = FakeDevice::new();
        let node = device.start();
        let mut transports = TransportStatus::new(&node);
        assert_eq!(transports.now().names, [TCP, RDMA]);
        let mut next = async || {
            let changed = tokio::time::timeout(Duration::from_secs(30), transports.changed());
            changed.await.expect("a change is reported");
            transports.now()
        };
        device.fail(true);
        let status = next().await;
        assert_eq!(status.names, [TCP, "rdma-off:device"]);
        assert!(
            status.problems[0].contains("; look at the kernel's log"),
            "{status:?}"
        );
        device.fail(false);
        let status = next().await;
        assert_eq!((status.names.len(), status.problems.len()), (2, 0), "{status:?}");
    }
}
