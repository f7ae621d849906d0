//! Host names that resolve late or change their IP address. The processes see only a private hosts file or name server.

use crate::LONG;
use anyhow::Result;
use mooncake_testbed::{
    Cluster, ClusterOptions, Model, Process,
    cluster::MASTER,
    process::binary_path,
    testbed::{Balancer, BalancerKind},
};
use mooncake_testing::eventually;
use std::{fs, path::Path};
use tokio::{net::UdpSocket, sync::watch};

/// Replaces 127.0.0.1 in the arguments with `name`, and resolves names through the files in `dir`.
fn use_name(process: &mut Process, program: &str, name: &str, dir: &Path) -> Result<()> {
    let script = r#"for f in hosts nsswitch.conf resolv.conf; do [ ! -e "$0/$f" ] || mount --bind "$0/$f" "/etc/$f"; done; exec "$@""#;
    let mut args = ["--mount", "sh", "-ec", script].map(String::from).to_vec();
    args.extend([dir, &binary_path(program)?].map(|path| path.display().to_string()));
    args.extend(process.args().iter().map(|arg| arg.replace("127.0.0.1", name)));
    *process.args_mut() = args;
    process.set_program("unshare".into());
    Ok(())
}

#[tokio::test]
async fn cluster_works_when_host_names_resolve_late_or_change_their_address() -> Result<()> {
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
    cluster.wait_node_up(0).await?;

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

#[tokio::test]
async fn a_node_tries_every_address_of_a_name() -> Result<()> {
    let mut cluster = Cluster::prepare(&ClusterOptions {
        masters: 1,
        clients: 1,
        ..Default::default()
    })?;
    let (dir, address) = (cluster.dir().to_owned(), cluster.rpc_addresses[0].clone());
    // This listener accepts connections and never responds, like a frozen master. Resolvers sort its address first.
    let _silent = std::net::TcpListener::bind(&address)?;
    for text in cluster.masters[0]
        .args_mut()
        .iter_mut()
        .chain(&mut cluster.endpoints)
    {
        *text = text.replace("127.0.0.1", "127.0.0.2");
    }
    fs::write(dir.join("hosts"), "127.0.0.1 all.test\n127.0.0.2 all.test\n")?;
    fs::write(dir.join("nsswitch.conf"), "hosts: files\n")?;
    let client = &mut cluster.clients[0];
    client.set_env("RESOLV_MULTI", "on");
    for arg in client.args_mut().iter_mut().filter(|arg| **arg == address) {
        *arg = arg.replace("127.0.0.1", "all.test");
    }
    use_name(client, "mooncake_client", "127.0.0.1", &dir)?;
    cluster.start_all().await
}

/// A name server that resolves every name to 127.0.0.`host`, with a TTL of one second.
async fn serve_dns(socket: UdpSocket, host: watch::Receiver<u8>) -> Result<()> {
    const HEADER: usize = 12;
    let mut query = [0; 512];
    loop {
        let (_, peer) = socket.recv_from(&mut query).await?;
        let end = HEADER + query[HEADER..].iter().take_while(|byte| **byte != 0).count() + 5;
        let is_ipv4 = query[end - 3] == 1;
        let mut response = [
            &query[..2],
            &[0x81, 0x80, 0, 1, 0, is_ipv4.into(), 0, 0, 0, 0],
            &query[HEADER..end],
        ]
        .concat();
        if is_ipv4 {
            response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 1, 0, 4, 127, 0, 0, *host.borrow()]);
        }
        socket.send_to(&response, peer).await?;
    }
}

#[tokio::test]
async fn failover_and_transfers_outlast_slow_and_dead_name_servers() -> Result<()> {
    let models = tempfile::tempdir()?;
    let mut cluster = Cluster::prepare(&ClusterOptions {
        masters: 3,
        clients: 2,
        allow_sources: vec![models.path().display().to_string()],
        ..Default::default()
    })?;
    // The first name server never responds, so every look-up takes a second, which is longer than any connect deadline.
    let servers = [1, 2].map(|n| format!("127.53.{}.{n}", rand::random::<u8>()));
    let _silent = UdpSocket::bind((&*servers[0], 53)).await?;
    let socket = UdpSocket::bind((&*servers[1], 53)).await?;
    let server = tokio::spawn(serve_dns(socket, watch::channel(1).1));
    let (dir, [first, second]) = (cluster.dir().to_owned(), &servers);
    let settings = format!("nameserver {first}\nnameserver {second}\noptions timeout:1 attempts:1\n");
    fs::write(dir.join("resolv.conf"), settings)?;
    fs::write(dir.join("nsswitch.conf"), "hosts: dns\n")?;
    for master in &mut cluster.masters {
        use_name(master, MASTER, "all.test", &dir)?;
    }
    for (client, node) in cluster.clients.iter_mut().zip(&mut cluster.nodes) {
        use_name(client, "mooncake_client", "all.test", &dir)?;
        *node = node.replace("127.0.0.1", "all.test");
    }
    cluster.start_all().await?;

    for state in ["slow", "dead"] {
        let leader = cluster.leader().await?;
        cluster.masters[leader].kill();
        let model = Model::create(&models.path().join(state), state, &[("w.bin", 1 << 20)])?;
        let source = model.directory.display().to_string();
        let others = [1, 2].map(|step| (leader + step) % 3);
        let (code, _, error) = cluster
            .ctl(&others, &["distribute", &source, "--all", "--watch"])
            .await?;
        assert_eq!(code, 0, "{state}: {error}");
        if state == "slow" {
            cluster.masters[leader].start()?;
            cluster.wait_ready().await?;
            server.abort();
        }
    }
    Ok(())
}

#[tokio::test]
async fn balancers_follow_a_masters_host_name_to_its_new_address() -> Result<()> {
    let cluster = Cluster::start(ClusterOptions {
        masters: 1,
        clients: 0,
        ..Default::default()
    })
    .await?;
    let (socket, host) = (UdpSocket::bind("127.0.0.1:0").await?, watch::Sender::new(0));
    let (dns, address) = (socket.local_addr()?.to_string(), cluster.http_address(0));
    let name = address.replace("127.0.0.1", "masters.test");
    tokio::spawn(serve_dns(socket, host.subscribe()));
    for (kind, file) in [
        (BalancerKind::HaProxy, "haproxy.cfg"),
        (BalancerKind::Nginx, "nginx.conf"),
    ] {
        let mut balancer = Balancer::start_local(kind, cluster.dir(), &[address.into()])?;
        balancer.process.kill();
        let path = cluster.dir().join(file);
        let text = fs::read_to_string(&path)?
            .replace("parse-resolv-conf", &format!("nameserver test {dns}"))
            .replace("libc,none", "none")
            .replace("127.0.0.53", &dns)
            .replace("$masters mooncake_masters", &format!("$masters {name}"));
        let with_name =
            |text: String, n| text.replace(&format!("MASTER_{n} {address}"), &format!("MASTER_{n} {name}"));
        fs::write(path, (1..=3).fold(text, with_name))?;
        balancer.process.start()?;
        for (at, is_reached) in [(1, true), (2, false), (1, true)] {
            host.send_replace(at);
            eventually(&format!("{kind:?} uses 127.0.0.{at}"), async || {
                let response = cluster.http.get(format!("{}/readyz", balancer.url)).send().await;
                Ok(response.is_ok_and(|response| response.status().is_success() == is_reached))
            })
            .await?;
        }
    }
    Ok(())
}
