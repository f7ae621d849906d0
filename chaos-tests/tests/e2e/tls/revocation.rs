//! `certs revoke`, `certs list` and `nodes remove --revoke`.

use super::*;
use crate::fleet::{Fleet, Version};
use mooncake_proto::hello::KEY_REVOKED;
use mooncake_tls::Identity;
use std::time::Instant;

const LOCKED_OUT: &str = "has locked this process out";

/// A fleet with TLS and tokens, in which every process has its own key. No node is started.
async fn secured(masters: usize, clients: usize) -> Result<(Fleet, Pki)> {
    let mut fleet = Fleet::prepare(ClusterOptions {
        masters,
        clients,
        node_ids: (0..clients).map(|node| format!("n{node}:1")).collect(),
        ..ClusterOptions::calm()
    })
    .await?;
    fleet.cluster.secure()?;
    let pki = Pki(fleet.cluster.dir().join("tls"));
    for master in &mut fleet.cluster.masters {
        master
            .args_mut()
            .push(format!("--audit-log={}", pki.file("audit")));
    }
    fleet.start_masters().await?;
    Ok((fleet, pki))
}

/// The value of a flag that the testbed has given to a process.
fn flag<'a>(process: &'a Process, name: &str) -> &'a str {
    let mut rest = process.args().iter().skip_while(|arg| *arg != name);
    rest.nth(1).expect("the testbed passes this flag")
}

/// How the data port of node `to` responds to the key of node `from`.
async fn dial_peer(fleet: &Fleet, pki: &Pki, from: usize, to: usize) -> Result<String> {
    let caller = member(&fleet.cluster.nodes[from], pki.load(&format!("node-n{from}_1")));
    dial(
        flag(&fleet.cluster.clients[to], "--data-address"),
        &caller,
        Purpose::Data,
    )
    .await
}

/// Waits until every master and the nodes 0 and 1 refuse the key of node 2. The nodes must not accept it even once.
async fn assert_locked_out(fleet: &Fleet, pki: &Pki) -> Result<()> {
    for peer in 0..2 {
        eventually("the data port refuses the key", async || {
            let response = dial_peer(fleet, pki, 2, peer).await.unwrap_or_default();
            ensure!(response != "accepted", "node {peer} has accepted the key");
            Ok(response == KEY_REVOKED)
        })
        .await?;
    }
    let caller = member("n2:1", pki.load("node-n2_1"));
    for address in &fleet.cluster.rpc_addresses {
        eventually("the RPC port refuses the key", async || {
            Ok(dial(address, &caller, Purpose::Session).await.unwrap_or_default() == KEY_REVOKED)
        })
        .await?;
    }
    let node = fleet.json("nodes get n2").await?;
    ensure!(node["summary"] == "down,revoked", "{node:#}");
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn revoked_node_is_locked_out_in_mid_transfer_until_the_revocation_is_undone() -> Result<()> {
    const MODEL_BYTES: u64 = 48 << 20;
    let (mut fleet, pki) = secured(3, 3).await?;
    for (node, flags) in ["", "--download-limit=6MiB", "--download-limit=2MiB"]
        .iter()
        .enumerate()
    {
        fleet.join(node, flags).await?;
    }
    let only = fleet.stage("only@r1", &[2]).await?;
    let gone = fleet.stage("gone@r1", &[0, 2]).await?;
    let large = Version::create(&fleet.sources, "large@r1", &[("weights.bin", MODEL_BYTES)])?;
    let fetched = async |fleet: &Fleet| {
        fleet
            .cluster
            .client_metric(2, "mooncake_client_fetched_bytes_total")
            .await
    };
    let at_start = fetched(&fleet).await?;
    fleet
        .ok(&format!("distribute {large} --seed=n0 --all --job-id=large"))
        .await?;
    eventually("the transfer has begun", async || {
        Ok(fetched(&fleet).await? > at_start)
    })
    .await?;

    let started = Instant::now();
    let said = fleet.ok("certs revoke n2").await?;
    assert!(
        said.starts_with("revoked key") && said.contains("only@r1"),
        "{said}"
    );
    tokio::time::sleep_until((started + Duration::from_secs(5)).into()).await;
    let at_deadline = fetched(&fleet).await?;
    let job = fleet.cluster.wait_ended("large", JOB).await?;
    let states = [0, 1, 2].map(|node| fleet.cluster.placement(&job, node)["state"].clone());
    assert_eq!(states, ["staged", "staged", "failed"], "{job:#}");
    assert!(fleet.has(0, &large) && fleet.has(1, &large));
    fleet.cluster.clients[2].wait_log(LOCKED_OUT, JOB).await?;
    assert_eq!(
        dial_peer(&fleet, &pki, 2, 2).await?,
        KEY_REVOKED,
        "it serves no copy of its key"
    );
    assert!(fleet.has(2, &only), "its engines keep their files");
    assert_eq!(
        fleet.json("nodes get n2").await?["staged_models"],
        0,
        "its copies count as lost"
    );
    fleet.ok("models delete gone@r1 --all --yes").await?;
    assert_locked_out(&fleet, &pki).await?;

    let leader = fleet.cluster.leader().await?;
    fleet.cluster.masters[leader].kill();
    fleet.prints("certs", "REVOKED KEY").await?;
    fleet.cluster.masters[leader].start()?;
    assert_locked_out(&fleet, &pki).await?;
    assert!(fetched(&fleet).await? == at_deadline && at_deadline < MODEL_BYTES);

    let cluster = &mut fleet.cluster;
    cluster
        .masters
        .iter_mut()
        .chain(&mut cluster.clients)
        .for_each(Process::kill);
    fleet
        .ok(&format!("certs renew {} --within=400d", pki.file("")))
        .await?;
    for node in 0..3 {
        fleet.spawn(node, "")?;
    }
    // Without a master, the nodes use the revocation lists on their disks.
    eventually("node 0 serves node 1", async || {
        Ok(dial_peer(&fleet, &pki, 1, 0).await.unwrap_or_default() == "accepted")
    })
    .await?;
    assert_eq!(dial_peer(&fleet, &pki, 2, 0).await?, KEY_REVOKED);
    fleet.start_masters().await?;
    assert_locked_out(&fleet, &pki).await?;

    let key = fleet.json("certs").await?["revoked"][0]["key"]
        .as_str()
        .unwrap()
        .to_owned();
    let audit = fs::read_to_string(pki.file("audit"))?;
    assert!(
        audit
            .lines()
            .any(|line| line.contains("keys/revoke") && line.contains(&key)),
        "{audit}"
    );
    eventually("both nodes confirm the undo", async || {
        Ok(fleet.ctl(&format!("certs revoke --undo {key:.16}")).await?.0 == 0)
    })
    .await?;
    fleet.cluster.wait_node_up(2).await?;
    fleet.until("nodes/n2:1", "/staged_models", 1).await?;
    eventually("the node has carried out the deletion", async || {
        Ok(!fleet.has(2, &gone))
    })
    .await?;
    fleet.ok("distribute model://only@r1 --to=n0 --watch").await?;
    fleet.ok("distribute model://large@r1 --to=n2 --watch").await?;
    assert!(fleet.has(2, &large));
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn returning_node_gets_the_revocation_list_first_and_keeps_it_across_a_restore() -> Result<()> {
    let (mut fleet, pki) = secured(1, 3).await?;
    for node in 0..3 {
        fleet.join(node, "").await?;
    }
    fleet.prints("certs", "n2:1").await?;
    let backup = pki.0.join("backup");
    fleet
        .ok(&format!("cluster snapshot save {}", backup.display()))
        .await?;
    fleet.stop(1).await?;
    let revoke = format!("certs revoke {}", pki.file("node-n2_1.crt"));
    assert!(fleet.ok(&revoke).await?.contains("when they return: n1:1"));

    fleet.cluster.clients[0].freeze()?;
    fleet
        .fails("certs revoke --undo n2", 1, "not confirmed the change: n0:1")
        .await?;
    fleet.cluster.clients[0].thaw()?;
    eventually("node 0 confirms", async || Ok(fleet.ctl(&revoke).await?.0 == 0)).await?;

    // The master is slow, so the node's data port is listening well before the list arrives.
    fleet.cluster.masters[0].freeze()?;
    fleet.spawn(1, "")?;
    let thaw = async {
        fleet.cluster.clients[1]
            .wait_log("no session with this master", JOB)
            .await?;
        fleet.cluster.masters[0].thaw()
    };
    tokio::try_join!(assert_locked_out(&fleet, &pki), thaw)?;

    fleet.cluster.masters[0].kill();
    let said = fleet.restore(&backup).await?;
    assert!(
        said.contains("Repeat `mooncakectl certs revoke FINGERPRINT`"),
        "{said}"
    );
    fleet.start_masters().await?;
    for node in ["n0:1", "n1:1", "n2:1"] {
        fleet.prints("certs", node).await?;
    }
    assert_eq!(dial_peer(&fleet, &pki, 2, 0).await?, KEY_REVOKED);
    fleet.ok(&format!("{revoke} --undo")).await?;
    assert_eq!(dial_peer(&fleet, &pki, 2, 0).await?, "accepted");
    Ok(())
}

#[tokio::test]
async fn master_key_can_be_revoked_only_after_the_master_gets_a_new_key() -> Result<()> {
    let (mut fleet, pki) = secured(3, 1).await?;
    fleet.join(0, "").await?;
    for id in 1..=3 {
        fleet.prints("certs", &format!("master {id}")).await?;
        for key in [id.to_string(), pki.file(&format!("master-{id}.crt"))] {
            fleet
                .fails(
                    &format!("certs revoke --force {key}"),
                    2,
                    "First give that master a new key",
                )
                .await?;
        }
    }
    let token = fleet.ok("token create ci --role=operate").await?;
    let request = fleet
        .cluster
        .http
        .post(format!("{}/api/v1/keys/revoke", fleet.cluster.endpoints[0]));
    let response = request
        .bearer_auth(token.trim())
        .json(&serde_json::json!({"node": "n0"}));
    assert_eq!(response.send().await?.status(), 403);
    for (key, says) in [
        (pki.file("ca.crt"), "replace the authority"),
        ("0".repeat(64), "never seen"),
        ("0".repeat(16), "0 known keys"),
        ("n7".into(), "no node has the host"),
    ] {
        fleet.fails(&format!("certs revoke {key}"), 2, says).await?;
    }

    let id = fleet.cluster.leader().await? + 1;
    let leaked = pki.load(&format!("master-{id}"));
    fs::rename(pki.file(&format!("master-{id}.key")), pki.file("leaked.key"))?;
    fs::copy(pki.file(&format!("master-{id}.crt")), pki.file("leaked.crt"))?;
    fleet
        .cluster
        .security()
        .unwrap()
        .issue(&Identity::Master(id.to_string()), "")?;
    eventually("the old key is revoked", async || {
        Ok(fleet
            .ctl(&format!("certs revoke {}", pki.file("leaked.crt")))
            .await?
            .0
            == 0)
    })
    .await?;
    let thief = member(&id.to_string(), leaked);
    for address in &fleet.cluster.rpc_addresses {
        eventually("the RPC port refuses the key", async || {
            Ok(dial(address, &thief, Purpose::Raft).await? == KEY_REVOKED)
        })
        .await?;
    }
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let (address, node) = (listener.local_addr()?.to_string(), pki.load("node-n0_1"));
    node.as_ref()
        .unwrap()
        .set_revoked([thief.tls().unwrap().certificate().key].into());
    let impostor = async { hello::admit(listener.accept().await?.0, &thief, &[Purpose::Session]).await };
    let node = member("n0:1", node);
    assert_eq!(
        tokio::join!(dial(&address, &node, Purpose::Session), impostor).0?,
        "bad_certificate"
    );
    fleet.stage("m@r1", &[0]).await.map(drop)
}

#[tokio::test]
async fn key_shared_by_nodes_can_be_rotated_and_then_revoked_without_locking_a_node_out() -> Result<()> {
    let (mut fleet, pki) = secured(1, 2).await?;
    let issue = format!("certs issue {} --node=*", pki.file(""));
    fleet.ok(&issue).await?;
    for node in 0..2 {
        let args = fleet.cluster.clients[node].args_mut();
        args.retain(|arg| !arg.starts_with("--tls-"));
        args.extend(pki.flags("node"));
        fleet.join(node, "").await?;
    }
    fleet.prints("certs", "n1:1").await?;
    fleet
        .fails("certs revoke n0", 2, "lock out these 2: n0:1, n1:1")
        .await?;
    fleet
        .fails("nodes remove --revoke --force n0", 2, "a key that nodes share")
        .await?;

    let leaked = member("thief:1", pki.load("node"));
    fs::rename(pki.file("node.crt"), pki.file("leaked.crt"))?;
    fs::remove_file(pki.file("node.key"))?;
    fleet.ok(&issue).await?;
    fleet.prints("certs", "OTHER KEY").await?;
    let revoke = format!("certs revoke {}", pki.file("leaked.crt"));
    eventually("both nodes have the new key", async || {
        let (code, _, error) = fleet.ctl(&revoke).await?;
        ensure!(code == 2, "a shared key always needs --force");
        Ok(error.contains("No registered node still uses it"))
    })
    .await?;
    fleet.ok(&format!("{revoke} --force")).await?;
    let port = flag(&fleet.cluster.clients[0], "--data-address");
    assert_eq!(dial(port, &leaked, Purpose::Data).await?, KEY_REVOKED);
    fleet.stage("m@r1", &[0, 1]).await.map(drop)
}

#[tokio::test]
async fn removal_revokes_a_running_node_and_names_processes_that_cannot_enforce_it() -> Result<()> {
    let (mut fleet, _) = secured(1, 3).await?;
    for (node, flags) in ["", "", "--tls-mode=prefer"].iter().enumerate() {
        fleet.join(node, flags).await?;
    }
    fleet.stage("only@r1", &[1]).await?;
    fleet
        .fails("nodes remove --revoke n1", 2, "has the only copy")
        .await?;
    assert!(fleet.ok("certs").await?.contains("no key is revoked"));
    fleet
        .fails(
            "nodes remove --revoke --force n1",
            1,
            "cannot enforce a revocation: n2:1.",
        )
        .await?;
    fleet.cluster.clients[1].wait_log(LOCKED_OUT, JOB).await?;
    assert!(!fleet.ok("nodes").await?.contains("n1:1"));

    // A node that was removed without revoking its key can still be locked out by its id.
    fleet.stop(2).await?;
    fleet.ok("nodes remove n2").await?;
    assert!(fleet.ok("certs revoke n2").await?.contains("of n2:1"));
    Ok(())
}

#[tokio::test]
async fn revoking_by_node_id_or_reissued_certificate_is_refused_if_the_key_is_ambiguous() -> Result<()> {
    let (mut fleet, pki) = secured(1, 1).await?;
    fleet.join(0, "").await?;
    fleet.stop(0).await?;
    fs::remove_file(pki.file("node-n0_1.key"))?;
    fleet
        .ok(&format!("certs issue {} --node=n0:1", pki.file("")))
        .await?;
    let by_file = format!("certs revoke {}", pki.file("node-n0_1.crt"));
    fleet
        .fails(&by_file, 2, "whether the certificate is a new one")
        .await?;

    fleet.join(0, "").await?;
    fleet.fails("certs revoke n0", 2, "has used several keys").await?;
    let leaked = fleet.json("certs").await?["others"][0]["key"]
        .as_str()
        .unwrap()
        .to_owned();
    fleet.ok(&format!("certs revoke {leaked}")).await?;
    assert_eq!(fleet.json("certs revoke --undo n0").await?["key"], *leaked);

    fleet.ok("nodes remove --revoke n0").await?;
    assert_eq!(fleet.json("certs").await?["revoked"].as_array().unwrap().len(), 2);
    Ok(())
}

#[tokio::test]
async fn removal_revokes_nothing_if_the_only_other_copy_is_damaged() -> Result<()> {
    let (mut fleet, _) = secured(1, 2).await?;
    for node in 0..2 {
        fleet.join(node, "").await?;
    }
    let version = fleet.stage("m@r1", &[0, 1]).await?;
    version.remove_source()?;
    fleet.rot(1, &version).await?;
    fleet
        .fails("nodes remove --revoke n0", 2, "has the only copy")
        .await?;
    assert!(fleet.ok("certs").await?.contains("no key is revoked"));
    Ok(())
}
