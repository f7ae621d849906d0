//! The chaos tests that use this package's tools. They need root.

mod testbed;

use anyhow::Result;
use mooncake_chaos::failover::{HandOver, Mooncake, hand_over};

/// Callers behind the load balancer see no failed write when masters are stopped or leadership is transferred on
/// purpose.
#[tokio::test]
async fn planned_leadership_transfers_fail_no_write() -> Result<()> {
    const TIMES: usize = 3;
    const PER_SECOND: u32 = 50;
    let mut mooncake = Mooncake::start().await?;
    for how in HandOver::ALL {
        let cost = hand_over(&mut mooncake, how, TIMES, PER_SECOND, || ()).await?;
        assert_eq!(cost.failed, [""; 0], "{how:?}: of {} writes", cost.writes);
        assert!(!cost.during.is_empty(), "{how:?}: no write met a hand-over");
    }
    mooncake.finish();
    Ok(())
}
