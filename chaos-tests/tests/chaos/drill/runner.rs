//! Runs `mooncakectl cluster drill`, with commands that ask the test to inject and heal a nemesis.

use anyhow::{Context, Result, ensure};
use mooncake_testbed::{Nemesis, Process, Testbed, nemesis::Injected, process::binary_path};
use serde_json::Value;
use std::{
    fs,
    time::{Duration, Instant},
};

const DEADLINE: Duration = Duration::from_secs(150);

pub(crate) struct Drill {
    pub(crate) process: Process,
    nemesis: Option<Nemesis>,
    pub(crate) injected: Option<Injected>,
    wants_job: bool,
}

impl Drill {
    /// Starts a drill. Without a nemesis (an injected fault), the drill transfers leadership. A `--heal` among the
    /// flags replaces the command that heals the nemesis.
    pub(crate) fn start(
        bed: &Testbed,
        endpoints: &str,
        nemesis: Option<Nemesis>,
        flags: &str,
    ) -> Result<Self> {
        let line = format!("cluster drill --yes --json --endpoint={endpoints} {flags}");
        let mut args = Vec::from_iter(line.split_whitespace().map(String::from));
        if let Some(security) = bed.cluster.security() {
            args.push(format!("--ca-file={}", security.ca_file().display()));
            args.push(format!("--token-file={}", security.token_file().display()));
        }
        let steps = nemesis.iter().flat_map(|_| ["fault", "heal"]);
        for step in steps.filter(|step| !flags.contains(&format!("--{step}="))) {
            let file = bed.dir().join(step).display().to_string();
            let ask = format!("echo $MOONCAKE_LEADER_ID >{file}.new; mv {file}.new {file}");
            args.push(format!(
                "--{step}={ask}; while [ -e {file} ]; do sleep 0.02; done"
            ));
        }
        let name = format!("drill-{}", rand::random::<u32>());
        let mut process = Process::new(bed.dir(), &name, binary_path("mooncakectl")?, args);
        process.start()?;
        Ok(Self {
            process,
            nemesis,
            injected: None,
            wants_job: !flags.contains("--no-push"),
        })
    }

    /// Injects or heals the nemesis, if one of the drill's commands has requested that.
    pub(crate) async fn serve(&mut self, bed: &mut Testbed) -> Result<()> {
        let [fault, heal] = ["fault", "heal"].map(|step| bed.dir().join(step));
        if let (Ok(id), Some(nemesis)) = (fs::read_to_string(&fault), self.nemesis.clone()) {
            let injected = self.injected.insert(nemesis.inject(bed).await?);
            assert_eq!(bed.cluster.ids[injected.victims[0]].to_string(), id.trim());
            fs::remove_file(fault)?;
        }
        if heal.exists() {
            self.injected.take().context("nothing to heal")?.heal(bed).await?;
            fs::remove_file(heal)?;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
        Ok(())
    }

    /// Waits for the drill to exit, and returns its exit code.
    pub(crate) async fn wait(&mut self, bed: &mut Testbed) -> Result<Option<i32>> {
        let began = Instant::now();
        while self.process.is_running() {
            ensure!(began.elapsed() < DEADLINE, "{}", self.process.log());
            self.serve(bed).await?;
        }
        Ok(self.process.wait_exit(DEADLINE).await?.code())
    }

    /// Waits for the verdict, and checks it against the exit code.
    pub(crate) async fn report(mut self, bed: &mut Testbed) -> Result<Value> {
        let (code, log) = (self.wait(bed).await?, self.process.log());
        eprintln!("{log}");
        let json = &log[log.find("\n{").context("no verdict")?..];
        let report: Value = serde_json::Deserializer::from_str(json)
            .into_iter()
            .next()
            .context("no JSON")??;
        let verdict = &report["verdict"];
        let is_failure = verdict == "failed" || (verdict == "incomplete" && self.wants_job);
        assert_eq!(code, Some(is_failure.into()));
        assert_eq!(report["passed"], verdict == "passed");
        assert_eq!(report["leftovers"], serde_json::json!([]));
        Ok(report)
    }

    /// Waits for the verdict. Returns each check that is not `ok`, as "NAME STATUS: LIKELY CAUSE".
    pub(crate) async fn findings(self, bed: &mut Testbed) -> Result<Vec<String>> {
        let report = self.report(bed).await?;
        let rounds = report["rounds"].as_array().context("no rounds")?;
        let checks = rounds
            .iter()
            .flat_map(|round| round["checks"].as_array())
            .flatten();
        let describe = |check: &Value| {
            let [name, status, cause] =
                ["name", "status", "likely_cause"].map(|key| check[key].as_str().unwrap_or(""));
            format!("{name} {status}: {cause}")
        };
        Ok(checks
            .filter(|check| check["status"] != "ok")
            .map(describe)
            .collect())
    }
}
