//! What this node tells the masters of its transports, for people to see.

use super::{RDMA, TCP};
use mooncake_proto::pb::session as pb;
use mooncake_rdma::{Rdma, preflight::Report};
use std::sync::Arc;
use tokio::sync::watch;

/// As it is now and will be. What keeps a device from being used is said, too; a node without any has nothing to speak of.
#[derive(Clone, Debug, Default)]
pub struct Told(Option<watch::Receiver<Arc<Report>>>);

impl Told {
    /// Of a node that looks after its devices; none: it is to use TCP only.
    pub fn new(rdma: Option<&Rdma>) -> Self {
        Self(rdma.map(Rdma::reports))
    }

    /// As it is now.
    pub fn now(&mut self) -> pb::Transports {
        let report = self.0.as_mut().map(|reports| reports.borrow_and_update().clone());
        let mut told = pb::Transports {
            names: vec![TCP.to_owned()],
            problems: Vec::new(),
        };
        if let Some(report) = report {
            match report.hindrance() {
                None => told.names.push(RDMA.to_owned()),
                Some(what) if report.is_expected => told.names.push(format!("{RDMA}-off:{what}")),
                Some(_) => {}
            }
            told.problems = report.problems();
        }
        told
    }

    /// Waits until it may be something else than [`Told::now`] said last.
    pub async fn changed(&mut self) {
        let changed = match &mut self.0 {
            Some(reports) => reports.changed().await.is_ok(),
            None => false,
        };
        if !changed {
            std::future::pending().await
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mooncake_rdma::fake::FakeDevice;
    use std::time::Duration;

    #[tokio::test]
    async fn what_is_told_is_how_things_are_now() {
        assert_eq!(Told::default().now().names, [TCP]);
        let device = FakeDevice::new();
        let node = device.start();
        let mut transports = Told::new(Some(&node));
        assert_eq!(transports.now().names, [TCP, RDMA]);
        let mut next = async || {
            let changed = tokio::time::timeout(Duration::from_secs(30), transports.changed());
            changed.await.expect("a change is told");
            transports.now()
        };
        device.fail(true);
        let told = next().await;
        assert_eq!(told.names, [TCP, "rdma-off:device"]);
        assert!(
            told.problems[0].contains("; look at the kernel's log"),
            "{told:?}"
        );
        device.fail(false);
        let told = next().await;
        assert_eq!((told.names.len(), told.problems.len()), (2, 0), "{told:?}");
    }
}
