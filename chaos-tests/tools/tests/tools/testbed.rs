//! Tests that the `testbed` program leaves nothing behind.

use anyhow::{Context, Result};
use mooncake_testbed::{
    Cluster,
    testbed::{command, run},
};
use mooncake_testing::eventually;
use std::{
    io::{BufRead, BufReader},
    path::Path,
    process::{Command, Stdio},
};

/// Lists the namespaces, links, mounts, directory and record that remain of run `number`.
fn left_of(number: u64, dir: &Path) -> Result<Vec<String>> {
    let mut left = Vec::new();
    let names = command("ip", &["netns", "list"], "")? + &command("ip", &["-o", "link"], "")?;
    let ours = format!("mt{number}");
    left.extend(
        names
            .split(|c: char| !(c.is_ascii_alphanumeric() || c == '-'))
            .filter(|w| *w == ours || w.starts_with(&format!("{ours}-")))
            .map(str::to_owned),
    );
    let mounts = std::fs::read_to_string("/proc/self/mounts")?;
    left.extend(
        mounts
            .lines()
            .filter(|l| l.contains(dir.to_str().unwrap()))
            .map(str::to_owned),
    );
    if dir.exists() {
        left.push(dir.display().to_string());
    }
    if run::runs()?.iter().any(|(n, _)| u64::from(*n) == number) {
        left.push("its record".into());
    }
    Ok(left)
}

fn alive(pid: u64) -> bool {
    // A zombie process counts as dead.
    std::fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|s| !s.contains(") Z "))
}

/// Starts the `testbed` program, ends it with `signal`, and requires that nothing is left.
async fn ends_clean(signal: rustix::process::Signal) -> Result<()> {
    // Keep other testbeds from starting during this test, because each new one removes what dead ones left.
    let _turn = Cluster::turn().await?;
    mooncake_testbed::process::build_product()?;
    let mut child = Command::new(env!("CARGO_BIN_EXE_testbed"))
        // Start it as a user would. With `CARGO` set, it would build the product first.
        .env_remove("CARGO")
        .args([
            "up",
            "--masters",
            "1",
            "--clients",
            "1",
            "--link",
            "400mbit",
            "--json",
        ])
        .stdout(Stdio::piped())
        .spawn()?;
    let mut line = String::new();
    BufReader::new(child.stdout.take().context("stdout")?).read_line(&mut line)?;
    let up: serde_json::Value = serde_json::from_str(&line).context("the description")?;
    let number = up["run"].as_u64().context("run")?;
    let dir = Path::new(up["dir"].as_str().context("dir")?).to_owned();
    let pids: Vec<u64> = ["masters", "clients"]
        .iter()
        .flat_map(|k| up[k].as_array().into_iter().flatten())
        .chain([&up["balancer"]])
        .filter_map(|p| p["pid"].as_u64())
        .collect();
    assert_eq!(pids.len(), 3, "{up:#}");
    // Check that the URLs that it printed work.
    let http = mooncake_testbed::cluster::http_client()?;
    for url in [&up["url"], &up["masters"][0]["http"], &up["clients"][0]["http"]] {
        let url = url.as_str().context("url")?;
        let path = if url == up["clients"][0]["http"] {
            "/metrics"
        } else {
            "/livez"
        };
        assert!(
            http.get(format!("{url}{path}"))
                .send()
                .await?
                .status()
                .is_success()
        );
    }
    assert!(!left_of(number, &dir)?.is_empty());

    let pid = rustix::process::Pid::from_child(&child);
    rustix::process::kill_process(pid, signal)?;
    child.wait()?;
    eventually("its processes end", async || {
        Ok(!pids.iter().any(|&pid| alive(pid)))
    })
    .await?;
    if signal == rustix::process::Signal::KILL {
        // After SIGKILL nothing was cleaned up, so the run's record remains for `testbed clean` to find.
        assert!(left_of(number, &dir)?.contains(&"its record".to_owned()));
        let clean = Command::new(env!("CARGO_BIN_EXE_testbed"))
            .arg("clean")
            .output()?;
        let said = String::from_utf8(clean.stdout)?;
        assert!(
            clean.status.success() && said.contains(&number.to_string()),
            "{said}"
        );
    }
    assert_eq!(left_of(number, &dir)?, Vec::<String>::new());
    Ok(())
}

#[tokio::test]
async fn nothing_is_left_after_ctrl_c() -> Result<()> {
    ends_clean(rustix::process::Signal::INT).await
}

#[tokio::test]
async fn clean_removes_what_a_killed_testbed_left() -> Result<()> {
    ends_clean(rustix::process::Signal::KILL).await
}
