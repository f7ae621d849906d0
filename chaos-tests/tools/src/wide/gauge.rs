//! Slows down one node's reads or writes, and counts how many of them run concurrently.

use crate::{process::Process, testbed::command};
use anyhow::{Result, ensure};
use std::{
    fs::File,
    os::unix::fs::FileExt,
    path::Path,
    time::{Duration, Instant},
};
use tokio::time::sleep;

const CORES: &str = "128";
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);
/// The number of samples per average, enough to span several writes of one block.
const SAMPLES: u32 = 150;
/// The most averages taken. Connections are added in steps, so the count needs time to rise.
const MAX_AVERAGES: usize = 15;
/// The timeout for the first slowed call. It is long, because a push hashes the whole model first.
const START_TIMEOUT: Duration = Duration::from_secs(900);

/// Which calls are slow.
#[derive(Clone, Copy)]
pub(super) enum Slow {
    Reads = 1,
    Writes = 2,
    /// Sends of TLS records to a socket.
    Sends = 3,
}

/// The file that `large_host.c` maps: which calls are slow, and how many are running.
pub(super) struct Gauge(File);

impl Gauge {
    /// Preloads `large_host.c` into the node, so that from its next start it sees 128 cores. Needs `cc`.
    pub(super) fn attach(node: &mut Process, path: &Path) -> Result<Self> {
        let library = format!("{}.so", path.display());
        let compile = [
            "-O2", "-Wall", "-Wextra", "-Werror", "-shared", "-fPIC", "-xc", "-", "-o", &library,
        ];
        command("cc", &compile, include_str!("large_host.c"))?;
        node.preload(&library);
        node.set_env("WIDE_CORES", CORES);
        node.set_env("WIDE_GAUGE", path.display().to_string());
        let gauge = Self(File::create_new(path)?);
        gauge.reset()?;
        Ok(gauge)
    }

    /// Clears the gauge, which is needed after a process was killed in the middle of its calls.
    pub(super) fn reset(&self) -> Result<()> {
        Ok(self.0.write_all_at(&[0; 8], 0)?)
    }

    fn running(&self) -> Result<u32> {
        let mut bytes = [0; 4];
        self.0.read_exact_at(&mut bytes, 4)?;
        Ok(u32::from_ne_bytes(bytes))
    }

    /// Returns the highest average number of concurrent slowed calls while `work` runs. `work` is dropped once the
    /// average has reached `target` and stopped rising.
    pub(super) async fn measure(
        &self,
        slow: Slow,
        target: f64,
        work: impl Future<Output = Result<()>>,
    ) -> Result<f64> {
        self.0.write_all_at(&(slow as u32).to_ne_bytes(), 0)?;
        let streams = tokio::select! {
            Err(error) = work => Err(error),
            streams = self.watch(target) => streams,
        };
        self.0.write_all_at(&[0; 4], 0)?;
        streams
    }

    async fn watch(&self, target: f64) -> Result<f64> {
        let (began, mut best) = (Instant::now(), 0.0_f64);
        while self.running()? == 0 {
            ensure!(began.elapsed() < START_TIMEOUT, "the node has made no large call");
            sleep(SAMPLE_INTERVAL).await;
        }
        for _ in 0..MAX_AVERAGES {
            let mut sum = 0;
            for _ in 0..SAMPLES {
                sum += self.running()?;
                sleep(SAMPLE_INTERVAL).await;
            }
            let average = f64::from(sum) / f64::from(SAMPLES);
            let has_settled = best >= target && average < 1.1 * best;
            best = best.max(average);
            if has_settled {
                break;
            }
        }
        Ok(best)
    }
}
