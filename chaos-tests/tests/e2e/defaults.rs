//! Tests that the default configuration is secure.

use crate::fleet::Fleet;
use anyhow::Result;
use mooncake_testbed::{
    Cluster, ClusterOptions,
    process::{Process, binary_path},
    testbed::{Testbed, TestbedOptions, client_host, master_host},
};
use mooncake_testing::{eventually, reserve_port};
use std::{
    fs::{self, Permissions},
    os::unix::{fs::PermissionsExt, process::CommandExt},
    path::Path,
    process::Command,
};

const NOBODY: u32 = 65534;
/// Makes `curl` print the body, and then the status.
const CURL: [&str; 7] = ["-qs", "--noproxy", "*", "-w", " %{http_code}", "--max-time", "20"];

fn curl(url: &str, headers: &[&str]) -> Vec<String> {
    let headers = headers.iter().flat_map(|header| ["-H", header]);
    CURL.into_iter()
        .chain(headers)
        .chain([url])
        .map(String::from)
        .collect()
}

fn get(url: &str, headers: &[&str]) -> Result<String> {
    let output = Command::new("curl").args(curl(url, headers)).output()?;
    Ok(String::from_utf8(output.stdout)?)
}

fn get_from(bed: &Testbed, host: &str, url: &str, headers: &[&str]) -> Result<String> {
    let args = curl(url, headers);
    let args = Vec::from_iter(args.iter().map(String::as_str));
    bed.network.host(host)?.namespace.run("curl", &args, "")
}

#[track_caller]
fn assert_served(response: String) {
    assert!(response.ends_with(" 200"), "{response}");
}

#[track_caller]
fn assert_refused(response: String, cause: &str) {
    let has_remedies = response.contains("--admin-token-file") && response.contains("--allow-anonymous");
    assert!(
        response.ends_with(" 403") && response.contains(cause) && has_remedies,
        "{response}"
    );
}

/// The files below `dir` that another user can read.
fn public_files(dir: &Path) -> Result<String> {
    let mut find = Command::new("find");
    let found = find
        .arg(dir)
        .args(["-type", "f", "-readable"])
        .current_dir("/")
        .uid(NOBODY)
        .gid(NOBODY);
    Ok(String::from_utf8(found.output()?.stdout)?)
}

fn port_of(url: &str) -> &str {
    url.rsplit(':').next().unwrap()
}

#[tokio::test]
async fn without_tokens_remote_callers_reach_only_monitoring_routes() -> Result<()> {
    let mut bed = Testbed::prepare(TestbedOptions {
        clients: 1,
        balancer: None,
        ..TestbedOptions::default()
    })
    .await?;
    let (masters, node) = (
        bed.cluster.endpoints.clone(),
        bed.cluster.client_endpoints[0].clone(),
    );
    let hub = node.replace(port_of(&node), "9301");
    for (master, url) in bed.cluster.masters.iter_mut().zip(&masters) {
        master.set_env("MOONCAKE_MASTER_ALLOW_ANONYMOUS", "false");
        master.start_with(&[format!("--http-address=0.0.0.0:{}", port_of(url))])?;
    }
    bed.cluster.clients[0].set_env("MOONCAKE_CLIENT_ALLOW_ANONYMOUS", "false");
    bed.cluster.clients[0].start_with(&["--hub-address=0.0.0.0:9301".into()])?;
    bed.cluster.wait_masters_ready().await?;
    bed.cluster.wait_client_ready(0).await?;

    let local = |path: &str| format!("http://127.0.0.1:{}/api/v1/{path}", port_of(&masters[0]));
    let status = get_from(&bed, &master_host(0), &local("cluster"), &[])?;
    let status: serde_json::Value = serde_json::from_str(status.trim_end_matches(" 200"))?;
    for (at, master) in masters.iter().enumerate() {
        // Two of the three masters are followers, and forward this request.
        assert_served(get_from(&bed, &master_host(at), &local("nodes"), &[])?);
        assert_served(get_from(&bed, "src", &format!("{master}/metrics"), &[])?);
        let disk_id = status["members"][at]["disk_id"].as_str().unwrap();
        let recipient = format!("x-mooncake-forwarded-to: {disk_id}");
        let forged = [
            "x-mooncake-forwarded-by: 1",
            "x-forwarded-for: 127.0.0.1",
            &recipient,
        ];
        let url = format!("{master}/api/v1/cluster/snapshot");
        for (host, headers) in [
            ("src", &forged[..0]),
            ("src", &forged),
            (&master_host(0), &forged[..2]),
        ] {
            assert_refused(get_from(&bed, host, &url, headers)?, "only callers on loopback");
        }
    }
    for url in [format!("{node}/api/v1/holdings"), format!("{hub}/api/whoami-v2")] {
        assert_refused(get_from(&bed, "src", &url, &[])?, "only callers on loopback");
    }
    assert_served(get_from(
        &bed,
        &client_host(0),
        "http://127.0.0.1:9301/api/whoami-v2",
        &[],
    )?);
    assert_served(get_from(&bed, "src", &format!("{node}/metrics"), &[])?);

    // The master that receives a request checks the caller's address. The leader does not check a forwarded request
    // again.
    bed.cluster.masters[0].kill();
    eventually("another master leads", async || {
        Ok(get_from(&bed, &master_host(1), &local("nodes"), &[])?.ends_with(" 200"))
    })
    .await?;
    bed.cluster.masters[0].start_with(&["--allow-anonymous".into()])?;
    bed.cluster.wait_masters_ready().await?;
    assert_served(get_from(
        &bed,
        "src",
        &format!("{}/api/v1/nodes", masters[0]),
        &["host: lb.example"],
    )?);
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn without_tokens_unknown_host_names_and_proxied_callers_are_refused() -> Result<()> {
    let hub = reserve_port();
    let cluster = Cluster::start(ClusterOptions {
        clients: 1,
        node_ids: vec!["gpu-1.example:50052".into()],
        client_args: vec![format!("--hub-address={hub}")],
        ..ClusterOptions::calm()
    })
    .await?;
    let node = [
        format!("{}/api/v1/holdings", cluster.client_endpoints[0]),
        format!("http://{hub}/api/whoami-v2"),
    ];
    let masters = cluster
        .endpoints
        .iter()
        .map(|master| format!("{master}/api/v1/models"));
    for url in masters.chain(node.clone()) {
        assert_served(get(&url, &["host: localhost:1", "x-forwarded-for: 127.0.0.1"])?);
        assert_refused(get(&url, &["host: site.example"])?, "site.example");
        assert_refused(get(&url, &["x-forwarded-for: 10.0.0.7"])?, "10.0.0.7");
    }
    for url in node {
        assert_served(get(&url, &["host: gpu-1.example"])?);
    }
    for server in [&cluster.endpoints[0], &cluster.client_endpoints[0]] {
        assert_served(get(&format!("{server}/readyz"), &["host: site.example"])?);
    }
    Ok(())
}

#[tokio::test]
async fn dev_cluster_refuses_other_users() -> Result<()> {
    let dir = tempfile::tempdir()?;
    fs::set_permissions(dir.path(), Permissions::from_mode(0o755))?;
    // All ports are free in a separate network namespace.
    let bed = Testbed::prepare(TestbedOptions::default()).await?;
    let namespace = &bed.network.host("src")?.namespace;
    let args = vec![
        "dev".into(),
        format!("--dir={}", dir.path().join("dev").display()),
    ];
    let mut dev = Process::new(dir.path(), "dev", binary_path("mooncakectl")?, args)
        .in_namespace(Some(namespace.clone()));
    dev.start()?;
    dev.wait_log("Endpoint", crate::JOB).await?;
    let run_as = |user: u32, program: &str, args: &[String]| {
        let user = [format!("--reuid={user}"), format!("--regid={user}")];
        let args = user
            .iter()
            .map(String::as_str)
            .chain(["--clear-groups", program])
            .chain(args.iter().map(String::as_str));
        namespace.run("setpriv", &Vec::from_iter(args), "")
    };
    for url in [
        "9003/api/v1/models",
        "9013/api/v1/models",
        "9300/api/v1/holdings",
        "9301/api/whoami-v2",
    ] {
        let request = curl(&format!("http://127.0.0.1:{url}"), &[]);
        assert_served(run_as(0, "curl", &request)?);
        let response = run_as(NOBODY, "curl", &request)?;
        assert!(
            response.ends_with(" 403") && response.contains("user 65534"),
            "{response}"
        );
    }
    assert_eq!(
        public_files(&dir.path().join("dev"))?,
        format!("{}/dev/dev.lock\n", dir.path().display())
    );

    let args = ["--data-address=127.0.0.1:0", "--http-address=127.0.0.1:0"].map(String::from);
    let args = [
        &args[..],
        &[format!("--root={}", dir.path().join("stranger").display())],
    ]
    .concat();
    let mut stranger = Process::new(dir.path(), "node", binary_path("mooncake_client")?, args)
        .in_namespace(Some(namespace.clone()));
    stranger.start()?;
    stranger.wait_log("secret_required", crate::JOB).await?;
    bed.finish();
    Ok(())
}

#[tokio::test]
async fn other_users_cannot_read_what_a_master_stores() -> Result<()> {
    let mut fleet = Fleet::start(&[""]).await?;
    let (data, backup) = (
        fleet.cluster.data_dirs[0].clone(),
        fleet.cluster.dir().join("backup"),
    );
    fs::set_permissions(fleet.cluster.dir(), Permissions::from_mode(0o755))?;
    assert_eq!(public_files(&data)?, "");
    fleet
        .ok(&format!("cluster snapshot save {}", backup.display()))
        .await?;

    // Make the data world-readable, as an earlier release or a kubelet leaves it.
    fleet.cluster.masters[0].kill();
    mooncake_testbed::testbed::command("chmod", &["-R", "go+rX", &data.to_string_lossy()], "")?;
    assert!(public_files(&data)?.contains("/db/"));
    fleet.start_masters().await?;
    assert_eq!(public_files(&data)?, "");
    // The subdirectories stay private even if the data directory is a volume's root, whose mode only root can change.
    fs::set_permissions(&data, Permissions::from_mode(0o755))?;
    let public = public_files(&data)?;
    assert!(
        !public.contains("/db/") && !public.contains("/snapshots/"),
        "{public}"
    );

    fleet.cluster.masters[0].kill();
    fleet.restore(&backup).await?;
    assert_eq!(public_files(&data)?, "");
    Ok(())
}

#[tokio::test]
async fn restored_tokens_grant_no_access_until_they_are_confirmed() -> Result<()> {
    let mut fleet = Fleet::prepare(ClusterOptions {
        masters: 1,
        clients: 1,
        ..ClusterOptions::default()
    })
    .await?;
    fleet.cluster.secure()?;
    fleet.start_masters().await?;
    fleet.join(0, "").await?;
    let create =
        async |fleet: &Fleet, name: &str| fleet.ok(&format!("token create {name} --role=read")).await;
    let expect = async |fleet: &Fleet, token: &str, status: u16, text: &str| {
        let cluster = &fleet.cluster;
        for url in [
            format!("{}/api/v1/models", cluster.endpoints[0]),
            format!("{}/api/v1/holdings", cluster.client_endpoints[0]),
        ] {
            eventually(
                &format!("{url} responds with {status} and {text:?}"),
                async || {
                    let response = cluster.http.get(&url).bearer_auth(token.trim()).send().await?;
                    Ok(response.status() == status && response.text().await?.contains(text))
                },
            )
            .await?;
        }
        anyhow::Ok(())
    };
    let (leaked, kept) = (create(&fleet, "leaked").await?, create(&fleet, "kept").await?);
    let backup = fleet.cluster.dir().join("backup");
    fleet
        .ok(&format!("cluster snapshot save {}", backup.display()))
        .await?;
    fleet.ok("token revoke leaked").await?;
    fleet.cluster.masters[0].kill();
    assert!(
        fleet
            .restore(&backup)
            .await?
            .contains("mooncakectl token confirm")
    );
    fleet.start_masters().await?;

    let new = create(&fleet, "new").await?;
    expect(&fleet, &new, 200, "").await?;
    for token in [&leaked, &kept] {
        expect(&fleet, token, 401, "mooncakectl token confirm").await?;
    }
    fleet.prints("doctor", "mooncakectl token confirm").await?;
    fleet.fails("token confirm", 2, "leaked (unconfirmed)").await?;
    fleet.ok("token revoke leaked").await?;
    let confirmed = fleet.json("token confirm --yes").await?;
    assert_eq!(confirmed["tokens"].as_array().unwrap().len(), 1, "{confirmed}");
    expect(&fleet, &kept, 200, "").await?;
    expect(&fleet, &leaked, 401, "revoked").await?;
    assert_eq!(
        fleet.ok("token confirm").await?.trim(),
        "no token awaits confirmation"
    );

    fleet.cluster.masters[0].kill();
    let dir = format!("--data-dir={}", fleet.cluster.data_dirs[0].display());
    let recover = ["recover".into(), "--force-new-cluster".into(), dir];
    assert_eq!(
        mooncake_testbed::cluster::run_to_end("mooncake_master", &recover)
            .await?
            .0,
        0
    );
    fleet.start_masters().await?;
    expect(&fleet, &kept, 200, "").await
}

#[tokio::test]
async fn only_a_job_id_that_is_a_uuid_can_be_abbreviated() -> Result<()> {
    const UUID: &str = "1f3a9c2e-7b1d-4e0a-9c55-0d2f6a8b4e17";
    let fleet = Fleet::start(&[""]).await?;
    let version = fleet.version("m@r1")?;
    for id in ["run-10", UUID, &format!("{UUID}-again")] {
        fleet
            .ok(&format!("distribute {version} --all --watch --job-id={id}"))
            .await?;
    }
    for command in ["get", "watch", "cancel", "retry"] {
        for id in ["run-1", "1", &format!("{UUID}-a")] {
            let (code, _, error) = fleet.ctl(&format!("jobs {command} {id}")).await?;
            assert!(
                code != 0 && error.contains("404"),
                "{command} {id}: {code} {error}"
            );
        }
    }
    assert_eq!(fleet.json("jobs get 1f3a").await?["job_id"], UUID);
    Ok(())
}
