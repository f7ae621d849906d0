//! Host names that resolve late or change their IP address. The processes see only a private hosts file.

use crate::LONG;
use anyhow::Result;
use mooncake_chaos::{Cluster, ClusterOptions, Process, cluster::MASTER, process::binary_path};
use std::{fs, path::Path};

/// Replaces 127.0.0.1 in the arguments with `name`, and resolves names through the files in `dir`.
fn use_name(process: &mut Process, program: &str, name: &str, dir: &Path) -> Result<()> {
    let script = r#"for f in hosts nsswitch.conf; do mount --bind "$0/$f" "/etc/$f"; done; exec "$@""#;
    let mut args = ["--mount", "sh", "-ec", script].map(String::from).to_vec();
    args.extend([dir, &binary_path(program)?].map(|path| path.display().to_string()));
    args.extend(process.args().iter().map(|arg| arg.replace("127.0.0.1", name)));
    *process.args_mut() = args;
    process.set_program("unshare".into());
    Ok(())
}

#[tokio::test]
async fn names_may_resolve_late_and_change_their_address() -> Result<()> {
    let mut cluster = Cluster::prepare(&ClusterOptions {
        masters: 1,
        clients: 1,
        ..Default::default()
    })?;
    let added = cluster.add_master()?;
    let dir = cluster.dir().to_owned();
    let hosts = dir.join("hosts");
    fs::write(&hosts, "")?;
    fs::write(dir.join("nsswitch.conf"), "hosts: files\n")?;
    use_name(&mut cluster.masters[0], MASTER, "a.test", &dir)?;
    use_name(&mut cluster.masters[added], MASTER, "b.test", &dir)?;
    use_name(&mut cluster.clients[0], "mooncake_client", "a.test", &dir)?;
    cluster.nodes[0] = cluster.nodes[0].replace("127.0.0.1", "a.test");

    for process in cluster.masters.iter_mut().chain(&mut cluster.clients) {
        process.start()?;
        process.wait_log("cannot resolve", LONG).await?;
    }
    fs::write(&hosts, "127.0.0.1 a.test b.test\n")?;
    cluster.wait_live(0).await?;
    cluster.wait_live(added).await?;
    cluster.wait_node_status(0, "up").await?;

    let rpc = cluster.rpc_addresses[added].replace("127.0.0.1", "b.test");
    let http = cluster.endpoints[added].replace("http://127.0.0.1", "b.test");
    let response = cluster.operate(&["cluster", "add", &rpc, "--promote"]).await?;
    let member = &response["cluster"]["members"][added];
    assert_eq!(member["rpc_address"], rpc);
    assert_eq!(member["http_address"], http);

    // There is no quorum until the first master, which keeps running, resolves the name again.
    cluster.masters[added].kill();
    fs::write(&hosts, "127.0.0.1 a.test\n127.0.0.2 b.test\n")?;
    cluster.endpoints[added] = cluster.endpoints[added].replace("127.0.0.1", "127.0.0.2");
    cluster.masters[added].start()?;
    cluster.wait_live(added).await?;
    cluster.wait_ready().await?;
    cluster.operate(&["cluster", "transfer", "2"]).await?;
    let (code, _, err) = cluster.ctl(&[0], &["cluster", "status", "--check"]).await?;
    assert_eq!(code, 0, "forwarding to the new address: {err}");
    Ok(())
}
