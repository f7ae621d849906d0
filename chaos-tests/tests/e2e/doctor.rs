//! `mooncakectl doctor` against faults planted in real clusters.

use crate::JOB;
use anyhow::{Context, Result, ensure};
use mooncake_testbed::{
    Cluster, ClusterOptions, Disk, cluster::loopback, process::binary_path, testbed::command,
};
use mooncake_testing::eventually;
use serde_json::Value;
use std::{collections::BTreeMap, fs, process::Output};

/// The environment variables with which `mooncakectl` runs.
#[derive(Clone, Default)]
struct Operator(BTreeMap<&'static str, String>);

impl Operator {
    fn of(endpoint: &str) -> Self {
        Self::default().with("MOONCAKE_ENDPOINTS", endpoint)
    }

    fn with(&self, name: &'static str, value: &str) -> Self {
        let mut changed = self.clone();
        changed.0.insert(name, value.into());
        changed
    }

    async fn run(&self, args: &[&str]) -> Result<Output> {
        let mut ctl = tokio::process::Command::new(binary_path("mooncakectl")?);
        Ok(ctl.args(args).envs(&self.0).output().await?)
    }

    async fn succeed(&self, args: &[&str]) -> Result<String> {
        let output = self.run(args).await?;
        ensure!(output.status.success(), "{output:?}");
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Waits for a report with exactly these findings, each given as its code, part of its cause and part of its
    /// remedy. Returns the checks that were not complete.
    async fn finds(&self, expected: &[[&str; 3]]) -> Result<Vec<String>> {
        let mut report = Value::Null;
        let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
        let has = |value: &Value, part: &str| value.as_str().is_some_and(|text| text.contains(part));
        let matched = eventually("the expected findings", async || {
            let output = self.run(&["doctor", "--json"]).await?;
            report = serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))?;
            let found: Vec<_> = list(&report["checks"])
                .iter()
                .flat_map(|check| list(&check["findings"]))
                .collect();
            assert_eq!(
                output.status.code(),
                Some(found.iter().any(|f| f["status"] == "failed").into())
            );
            let all = expected.iter().all(|[code, cause, remedy]| {
                found
                    .iter()
                    .any(|f| f["code"] == *code && has(&f["cause"], cause) && has(&f["remedy"], remedy))
            });
            Ok((all && found.len() == expected.len()).then_some(()))
        })
        .await;
        matched.with_context(|| format!("expected {expected:?}, got {report:#}"))?;
        let incomplete = list(&report["checks"])
            .into_iter()
            .filter(|check| !list(&check["not_checked"]).is_empty());
        Ok(incomplete
            .filter_map(|check| check["name"].as_str().map(String::from))
            .collect())
    }
}

fn shifted_clock(offset: &str) -> [(&'static str, String); 3] {
    [
        ("LD_PRELOAD", "/usr/$LIB/faketime/libfaketime.so.1".into()),
        ("FAKETIME", offset.into()),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1".into()),
    ]
}

fn options(masters: usize, clients: usize) -> ClusterOptions {
    ClusterOptions {
        masters,
        clients,
        allow_sources: vec![format!("http://{}/", loopback())],
        ..ClusterOptions::calm()
    }
}

#[tokio::test]
async fn doctor_finds_problems_of_masters() -> Result<()> {
    let mut cluster = Cluster::start(options(3, 1)).await?;
    let leader = cluster.leader().await?;
    let operator = Operator::of(&cluster.endpoints[leader]);
    assert!(operator.finds(&[]).await?.is_empty());

    let [first, second] = [1, 2].map(|step| (leader + step) % 3);
    let [first_name, second_name] = [first, second].map(|index| format!("master {}", index + 1));
    let first_down = ["master_down", &first_name, "cluster replace"];
    cluster.masters[first].kill();
    assert_eq!(operator.finds(&[first_down]).await?, ["clocks", "versions"]);
    let dead = &cluster.endpoints[first];
    Operator::of(dead)
        .finds(&[["endpoint_unreachable", dead, "--endpoint"]])
        .await?;
    Operator::of(&cluster.client_endpoints[0])
        .finds(&[["wrong_endpoint", "404", "HTTP port"]])
        .await?;

    cluster.masters[first].set_program(binary_path("examples/next_cluster_version")?);
    cluster.masters[first].start()?;
    operator
        .finds(&[["mixed_versions", &first_name, "Finish the upgrade"]])
        .await?;

    cluster.masters[first].kill();
    cluster.masters[second].kill();
    let no_quorum = ["no_quorum", "1 of 3 voters", "Start the stopped masters"];
    let first_down = ["master_down", &first_name, "needs a quorum"];
    let incomplete = operator
        .finds(&[no_quorum, first_down, ["master_down", &second_name, "start it"]])
        .await?;
    assert!(incomplete.contains(&"nodes".into()), "{incomplete:?}");
    Ok(())
}

#[tokio::test]
async fn doctor_finds_problems_of_nodes() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let disk = Disk::create(dir.path(), "disk", 32 << 20)?;
    let mut cluster = Cluster::start(ClusterOptions {
        client_roots: vec![Some(disk.path().into())],
        allow_sources: Vec::new(),
        ..options(1, 2)
    })
    .await?;
    let operator = Operator::of(&cluster.endpoints[0]);
    let (small, other) = (cluster.nodes[0].clone(), cluster.nodes[1].clone());
    operator
        .finds(&[["no_source_access", "no running node", "--allow-source"]])
        .await?;
    cluster.clients[0].terminate(JOB).await?;
    cluster.clients[0].start_with(&[format!("--allow-source={}", dir.path().display())])?;

    cluster.wait_ready().await?;
    let filler = disk.fill(0)?;
    operator.finds(&[["store_full", &small, "models delete"]]).await?;
    fs::remove_file(filler)?;

    let root = disk.path().to_str().context("UTF-8")?;
    command("mount", &["--bind", "-o", "ro", root, root], "")?;
    let found = operator.finds(&[["store_read_only", &small, "read-write"]]).await;
    command("umount", &["--lazy", root], "")?;
    found?;

    let client = &mut cluster.clients[1];
    client.terminate(JOB).await?;
    operator.finds(&[["node_down", &other, "nodes remove"]]).await?;
    let text = operator.succeed(&["doctor"]).await?;
    assert!(
        text.contains("WARNING  nodes") && text.contains("remedy: Start its mooncake_client"),
        "{text}"
    );

    client.start_with(&["--cluster-id=another".into()])?;
    operator
        .finds(&[["node_disconnected", "another", "cluster id"]])
        .await?;

    client.terminate(JOB).await?;
    let closed = loopback();
    client.start_with(&[format!("--advertise-address={closed}")])?;
    operator
        .finds(&[["address_unreachable", &closed, "--advertise-address"]])
        .await?;

    client.terminate(JOB).await?;
    let login = tempfile::NamedTempFile::new()?;
    client.start_with(&[format!(
        "--source-credentials=hf://org={}",
        login.path().display()
    )])?;
    operator
        .finds(&[["source_credentials_broken", &other, "--check-config"]])
        .await?;
    std::fs::write(login.path(), "HF_TOKEN=token")?;
    operator.finds(&[]).await?;

    client.terminate(JOB).await?;
    for (name, value) in shifted_clock("+10m") {
        client.set_env(name, value);
    }
    client.start()?;
    let skew = ["clock_skew", &other, "NTP"];
    operator.finds(&[skew]).await?;

    let large = dir.path().join("large.bin");
    fs::File::create(&large)?.set_len(32 << 20)?;
    operator
        .succeed(&[
            "distribute",
            large.to_str().context("UTF-8")?,
            "--all",
            "--model-id=unpinned",
        ])
        .await?;
    operator
        .succeed(&["pin", "create", "chat", large.to_str().context("UTF-8")?, "--all"])
        .await?;
    operator
        .finds(&[
            skew,
            ["job_failed", &small, "jobs retry"],
            ["pin_failing", "chat", "pin rollback"],
        ])
        .await?;
    Ok(())
}

#[tokio::test]
async fn doctor_finds_problems_of_certificates_and_tokens() -> Result<()> {
    const TOKEN: &str = "an-admin-token-that-only-this-test-uses";
    let mut cluster = Cluster::prepare(&options(1, 1))?;
    let dir = cluster.dir().display().to_string();
    let tls = format!("{dir}/tls");
    let stranger = Operator::of(&cluster.endpoints[0].replace("http:", "https:"));
    stranger
        .succeed(&["certs", "init", &tls, "--master=1=localhost", "--node=*"])
        .await?;
    fs::write(format!("{dir}/token"), TOKEN)?;
    cluster.masters[0]
        .args_mut()
        .push(format!("--admin-token-file={dir}/token"));
    for (process, name) in [
        (&mut cluster.masters[0], "master-1"),
        (&mut cluster.clients[0], "node"),
    ] {
        process.start_with(&[
            format!("--tls-ca-file={tls}/ca.crt"),
            format!("--tls-cert-file={tls}/{name}.crt"),
            format!("--tls-key-file={tls}/{name}.key"),
        ])?;
    }
    let anonymous = stranger.with("MOONCAKE_CA_FILE", &format!("{tls}/ca.crt"));
    let admin = anonymous.with("MOONCAKE_TOKEN", TOKEN);
    admin.finds(&[]).await?;
    let token = admin
        .succeed(&["token", "create", "viewer", "--role=read"])
        .await?;
    let mut reader = anonymous.with("MOONCAKE_TOKEN", token.trim());
    assert!(reader.finds(&[]).await?.is_empty());

    stranger
        .finds(&[["certificate_untrusted", "not trusted", "--ca-file"]])
        .await?;
    Operator::of(&cluster.endpoints[0])
        .finds(&[["wrong_endpoint", "http://", "https://"]])
        .await?;
    for operator in [anonymous.with("MOONCAKE_TOKEN", &TOKEN.to_uppercase()), anonymous] {
        let incomplete = operator
            .finds(&[["token_rejected", "401", "--token-file"]])
            .await?;
        assert!(incomplete.contains(&"quorum".into()), "{incomplete:?}");
    }

    admin
        .succeed(&["certs", "issue", &tls, "--node=*", "--valid-for=2d"])
        .await?;
    reader
        .finds(&[["certificate_expiring", &cluster.nodes[0], "certs issue"]])
        .await?;
    reader.0.extend(shifted_clock("+400d"));
    reader
        .finds(&[["certificate_expired", "has expired", "certs issue"]])
        .await?;
    Ok(())
}
