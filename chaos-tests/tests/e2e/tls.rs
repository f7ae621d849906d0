//! TLS on every port: migration, reload, and bad certificates on each channel and in each direction.

mod issuing;
mod revocation;

use crate::{JOB, bed::Bed};
use anyhow::{Result, ensure};
use mooncake_proto::{
    hello::{self, HelloConfig, HelloError, Purpose, Secret},
    http::{Limits, serve_with},
};
use mooncake_testbed::{
    Cluster, ClusterOptions, Process,
    cluster::{loopback, run_to_end},
};
use mooncake_testing::eventually;
use mooncake_tls::{Files, Mode, Tls};
use rustls::{
    ClientConfig, NamedGroup, RootCertStore,
    crypto::aws_lc_rs::{
        default_provider,
        kx_group::{X25519, X25519MLKEM768},
    },
    pki_types::{CertificateDer, pem::PemObject},
};
use std::{fs, path::PathBuf, process::Stdio, sync::Arc, time::Duration};
use tokio::{
    net::{TcpListener, TcpStream},
    process::Command,
};
use tokio_rustls::TlsConnector;

/// A node that has a certificate and no process.
const SPARE: &str = "spare:1";
const SPARE_STEM: &str = "node-spare_1";

/// A directory written by `mooncakectl certs`.
struct Pki(PathBuf);

impl Pki {
    async fn init(cluster: &Cluster, name: &str) -> Result<Self> {
        let pki = Self(cluster.dir().join(name));
        pki.certs("init", cluster, "1d").await?;
        Ok(pki)
    }

    async fn certs(&self, verb: &str, cluster: &Cluster, lifetime: &str) -> Result<()> {
        let fixed = [
            "certs",
            verb,
            &self.file(""),
            "--valid-for",
            lifetime,
            "--node=*",
            "--node",
            SPARE,
        ];
        let mut args = Vec::from(fixed.map(String::from));
        args.extend((1..=3).map(|id| format!("--master={id}")));
        args.extend(cluster.nodes.iter().map(|node| format!("--node={node}")));
        let (code, _, error) = run_to_end("mooncakectl", &args).await?;
        ensure!(code == 0, "{error}");
        Ok(())
    }

    /// Issues expired certificates from the same authority.
    async fn expired(&self, cluster: &Cluster) -> Result<Self> {
        let pki = Self(cluster.dir().join("expired"));
        fs::create_dir(&pki.0)?;
        for name in ["ca.crt", "ca.key"] {
            fs::copy(self.file(name), pki.file(name))?;
        }
        pki.certs("issue", cluster, "1ms").await?;
        tokio::time::sleep(Duration::from_millis(1100)).await;
        Ok(pki)
    }

    /// Issues certificates from another authority, whose holders also trust this one.
    async fn foreign(&self, cluster: &Cluster) -> Result<Self> {
        let pki = Self::init(cluster, "foreign").await?;
        let both = [fs::read(self.file("ca.crt"))?, fs::read(pki.file("ca.crt"))?];
        fs::write(pki.file("ca.crt"), both.concat())?;
        Ok(pki)
    }

    fn file(&self, name: &str) -> String {
        self.0.join(name).display().to_string()
    }

    fn flags(&self, stem: &str) -> [String; 3] {
        [
            format!("--tls-cert-file={}.crt", self.file(stem)),
            format!("--tls-key-file={}.key", self.file(stem)),
            format!("--tls-ca-file={}", self.file("ca.crt")),
        ]
    }

    fn load(&self, stem: &str) -> Option<Tls> {
        let files = Files {
            cert: self.0.join(format!("{stem}.crt")),
            key: self.0.join(format!("{stem}.key")),
            ca: self.0.join("ca.crt"),
        };
        Some(Tls::load(files, Mode::Require).unwrap())
    }

    /// Gives every process its certificate from its next start on. The last client gets the shared one.
    fn install(&self, cluster: &mut Cluster) {
        for master in &mut cluster.masters {
            let flags = self.flags(&master.name);
            master.args_mut().extend(flags);
        }
        for (client, node) in cluster.clients.iter_mut().zip(&cluster.nodes) {
            let stem = match cluster.nodes.last() == Some(node) {
                true => "node".into(),
                false => format!("node-{}", node.replace(':', "_")),
            };
            client.args_mut().extend(self.flags(&stem));
        }
    }

    fn use_https(&self, cluster: &mut Cluster) -> Result<()> {
        let authorities = reqwest::Certificate::from_pem_bundle(&fs::read(self.file("ca.crt"))?)?;
        cluster.http = reqwest::Client::builder()
            .no_proxy()
            .timeout(JOB)
            .tls_certs_only(authorities)
            .build()?;
        for url in cluster.endpoints.iter_mut().chain(&mut cluster.client_endpoints) {
            *url = url.replace("http://", "https://");
        }
        Ok(())
    }
}

/// A cluster with certificates that is not started yet.
async fn prepare(masters: usize, clients: usize) -> Result<(Cluster, Pki)> {
    let mut cluster = Cluster::prepare(&ClusterOptions {
        masters,
        clients,
        ..ClusterOptions::calm()
    })?;
    let pki = Pki::init(&cluster, "pki").await?;
    pki.install(&mut cluster);
    pki.use_https(&mut cluster)?;
    Ok((cluster, pki))
}

fn member(id: &str, tls: Option<Tls>) -> HelloConfig {
    HelloConfig {
        cluster_id: mooncake_proto::DEFAULT_CLUSTER_ID.into(),
        secret: tls.map(|tls| Secret::with_tls(None, tls)),
        node_id: id.into(),
        instance_id: "test".into(),
        software: "test".into(),
        features: 0,
    }
}

/// Performs a handshake. Returns `accepted`, the code of the refusal, or the text of another error.
async fn dial(address: &str, config: &HelloConfig, purpose: Purpose) -> Result<String> {
    Ok(
        match hello::open(TcpStream::connect(address).await?, config, purpose).await {
            Ok(_) => "accepted".into(),
            Err(HelloError::Refused { code, .. }) => code,
            Err(other) => other.to_string(),
        },
    )
}

async fn curl(url: &str, ca: &str) -> Result<bool> {
    let output = Command::new("curl")
        .args(["-sf", "--noproxy", "*", "--cacert", ca, url])
        .output();
    Ok(output.await?.status.success())
}

async fn restart(process: &mut Process, mode: &str) -> Result<()> {
    ensure!(process.terminate(JOB).await?.success());
    if mode == "require" {
        let at = process
            .args()
            .iter()
            .position(|arg| arg == "--cluster-secret-file")
            .unwrap();
        process.args_mut().drain(at..at + 2);
    }
    process.start_with(&[format!("--tls-mode={mode}")])
}

#[tokio::test]
#[ignore = "slow"]
async fn a_running_cluster_moves_to_tls_and_completes_a_job_after_every_restart() -> Result<()> {
    let options = ClusterOptions {
        clients: 2,
        secret: Some("a secret of the cluster under test".into()),
        master_args: vec!["--drain-ms=0".into()],
        ..ClusterOptions::calm()
    };
    let mut bed = Bed::start_with("m", &[("weights", 3_000_001)], None, options).await?;
    assert!(bed.cluster.masters[0].log().contains("TLS is off"));
    let pki = Pki::init(&bed.cluster, "pki").await?;
    pki.install(&mut bed.cluster);
    for mode in ["accept", "prefer", "require"] {
        for step in 0..5 {
            let cluster = &mut bed.cluster;
            restart(
                cluster
                    .masters
                    .iter_mut()
                    .chain(&mut cluster.clients)
                    .nth(step)
                    .unwrap(),
                mode,
            )
            .await?;
            cluster.wait_ready().await?;
            // Write new content. Otherwise the nodes would copy it from the previous model.
            let id = format!("{mode}-{step}");
            fs::write(bed.model.directory.join("weights"), id.repeat(300_001))?;
            bed.model.id = id.clone();
            let request = bed.request(&id, step % 2, &[0, 1])?;
            for master in 0..3 {
                let (status, body) = bed.cluster.post_job_to(master, &request).await?;
                assert!(matches!(status, 200 | 201), "{body}");
            }
            bed.finish(&id).await?;
        }
        pki.use_https(&mut bed.cluster)?;
    }

    let (cluster, ca) = (&bed.cluster, pki.file("ca.crt"));
    for url in [&cluster.endpoints[0], &cluster.client_endpoints[0]] {
        assert!(curl(&format!("{url}/livez"), &ca).await?);
        let plain = cluster
            .http
            .get(url.replace("https", "http") + "/livez")
            .send()
            .await?;
        assert_eq!(plain.status(), 400);
        assert!(plain.text().await?.contains("https://"));
    }
    assert_eq!(cluster.ctl(&[0], &["nodes", "--ca-file", &ca]).await?.0, 0);
    let wait = [
        "wait",
        "m",
        "--max-wait=30s",
        "--node-url",
        &cluster.client_endpoints[0],
    ];
    for args in [&["nodes"][..], &wait] {
        let (code, _, error) = cluster.ctl(&[0], args).await?;
        assert!(code == 3 && error.contains("--ca-file"), "{error}");
    }
    Ok(())
}

#[tokio::test]
async fn both_ends_of_every_channel_refuse_bad_certificates() -> Result<()> {
    let (mut cluster, pki) = prepare(1, 1).await?;
    let (expired, foreign) = (pki.expired(&cluster).await?, pki.foreign(&cluster).await?);
    cluster.start_all().await?;
    let other_node = format!("node-{}", cluster.nodes[0].replace(':', "_"));
    // Each tuple has the claimed id, its own certificate, another member's, and a certificate of the other role.
    let master = ("2", "master-2", "master-3", "node");
    let node = (SPARE, SPARE_STEM, other_node.as_str(), "master-2");
    let cases = |(id, own, other, other_role)| {
        [
            (member(id, pki.load(own)), "accepted"),
            (member(id, foreign.load(own)), "bad_certificate"),
            (member(id, expired.load(own)), "bad_certificate"),
            (member(id, pki.load(other)), "wrong_identity"),
            (member(id, pki.load(other_role)), "wrong_identity"),
        ]
    };
    for (purpose, address, caller, callee) in [
        (Purpose::Raft, &cluster.rpc_addresses[0], master, master),
        (Purpose::Session, &cluster.rpc_addresses[0], node, master),
        (Purpose::Data, &cluster.nodes[0], node, node),
    ] {
        for (config, expected) in cases(caller) {
            assert_eq!(
                dial(address, &config, purpose).await?,
                expected,
                "{purpose:?} {config:?}"
            );
        }
        assert_eq!(
            dial(address, &member(caller.0, None), purpose).await?,
            "tls_required"
        );
        let anonymous = Command::new("openssl")
            .args(["s_client", "-quiet", "-connect", address])
            .stdin(Stdio::null())
            .output()
            .await?;
        let said = String::from_utf8_lossy(&anonymous.stderr);
        assert!(said.contains("certificate required"), "{said}");

        let good = member(caller.0, pki.load(caller.1));
        let plaintext = (member(callee.0, None), "TLS handshake failed");
        for (config, expected) in cases(callee).into_iter().chain([plaintext]) {
            let listener = TcpListener::bind("127.0.0.1:0").await?;
            let address = listener.local_addr()?.to_string();
            let server = async { hello::admit(listener.accept().await?.0, &config, &[purpose]).await };
            let outcome = tokio::join!(dial(&address, &good, purpose), server).0?;
            assert!(outcome.contains(expected), "{purpose:?} {config:?}: {outcome}");
        }
    }

    // A node that starts with an expired certificate says so, and joins once it is renewed.
    cluster.clients[0].terminate(JOB).await?;
    cluster.wait_node_status(0, "down").await?;
    cluster.clients[0].start_with(&expired.flags("node"))?;
    cluster.clients[0]
        .wait_log("rejected this certificate as expired", JOB)
        .await?;
    assert!(
        !curl(
            &format!("{}/livez", cluster.client_endpoints[0]),
            &pki.file("ca.crt")
        )
        .await?
    );
    expired.certs("issue", &cluster, "1d").await?;
    cluster.wait_node_up(0).await
}

#[tokio::test]
async fn tls_key_exchange_is_post_quantum_if_the_client_offers_it() -> Result<()> {
    let (mut cluster, pki) = prepare(1, 0).await?;
    cluster.start_all().await?;
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(pki.file("ca.crt"))?)?;
    let address = cluster.endpoints[0].trim_prefix("https://");
    for (offered, expected) in [
        (vec![X25519MLKEM768, X25519], NamedGroup::X25519MLKEM768),
        (vec![X25519], NamedGroup::X25519),
    ] {
        let mut provider = default_provider();
        provider.kx_groups = offered;
        let config = ClientConfig::builder_with_provider(provider.into())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots.clone())
            .with_no_client_auth();
        let socket = TcpStream::connect(address).await?;
        let server = socket.peer_addr()?.ip().into();
        let stream = TlsConnector::from(Arc::new(config))
            .connect(server, socket)
            .await?;
        let group = stream.get_ref().1.negotiated_key_exchange_group();
        assert_eq!(group.map(|group| group.name()), Some(expected));
    }
    Ok(())
}

#[tokio::test]
async fn a_follower_forwards_only_to_a_valid_master_certificate() -> Result<()> {
    let (mut cluster, pki) = prepare(2, 0).await?;
    let (expired, foreign) = (pki.expired(&cluster).await?, pki.foreign(&cluster).await?);
    // The masters listen elsewhere, which leaves their advertised HTTP addresses to this test.
    let advertised = cluster.endpoints.clone();
    for (master, endpoint) in cluster.masters.iter_mut().zip(&mut cluster.endpoints) {
        let address = loopback();
        master.start_with(&[format!("--http-address={address}")])?;
        *endpoint = format!("https://{address}");
    }
    cluster.wait_masters_ready().await?;
    let leader = cluster.leader().await?;
    let limits = Limits {
        connections: 64,
        head: JOB,
        write: JOB,
        http2_streams: None,
    };
    for (tls, expected) in [
        (None, "TLS handshake failed"),
        (foreign.load("master-1"), "UnknownIssuer"),
        (expired.load("master-1"), "expired"),
        (pki.load("node"), "not a master's"),
        (pki.load("master-1"), "reached the stand-in"),
    ] {
        let listener = TcpListener::bind(advertised[leader].trim_start_matches("https://")).await?;
        let router = axum::Router::new().fallback(async || "reached the stand-in");
        let request = cluster
            .http
            .get(format!("{}/api/v1/nodes", cluster.endpoints[1 - leader]));
        let body = tokio::select! {
            response = request.send() => response?.text().await?,
            () = serve_with(listener, tls, router, limits, std::future::pending()) => unreachable!(),
        };
        assert!(body.contains(expected), "{expected}: {body}");
    }
    Ok(())
}

#[tokio::test]
async fn the_authority_rotates_without_a_restart_and_bad_files_are_ignored() -> Result<()> {
    let (mut cluster, pki) = prepare(1, 1).await?;
    cluster.start_all().await?;
    let (old_ca, next) = (fs::read(pki.file("ca.crt"))?, Pki::init(&cluster, "next").await?);
    let urls = [&cluster.endpoints[0], &cluster.client_endpoints[0]].map(|url| format!("{url}/livez"));

    fs::write(pki.file("node.crt"), "-----BEGIN CERTIFICATE-----\nMIIB")?;
    for kind in ["key", "crt"] {
        fs::copy(
            pki.file(&format!("master-2.{kind}")),
            pki.file(&format!("master-1.{kind}")),
        )?;
    }
    cluster.clients[0]
        .wait_log("holds no complete certificate", JOB)
        .await?;
    cluster.masters[0]
        .wait_log("names urn:mooncake:master:2", JOB)
        .await?;
    for url in &urls {
        assert!(curl(url, &pki.file("ca.crt")).await?);
        assert!(!curl(url, &next.file("ca.crt")).await?);
    }

    fs::write(
        pki.file("ca.crt"),
        [old_ca, fs::read(next.file("ca.crt"))?].concat(),
    )?;
    let old_member = member(SPARE, pki.load(SPARE_STEM));
    for name in ["master-1.key", "master-1.crt", "node.key", "node.crt"] {
        fs::copy(next.file(name), pki.file(name))?;
    }
    for url in &urls {
        eventually("the new certificate is served", async || {
            Ok(curl(url, &next.file("ca.crt")).await?.then_some(()))
        })
        .await?;
    }
    assert_eq!(
        dial(&cluster.nodes[0], &old_member, Purpose::Data).await?,
        "accepted"
    );

    fs::copy(next.file("ca.crt"), pki.file("ca.crt"))?;
    eventually("the old authority is distrusted", async || {
        Ok((dial(&cluster.nodes[0], &old_member, Purpose::Data).await? == "bad_certificate").then_some(()))
    })
    .await
}

#[tokio::test]
async fn invalid_tls_files_stop_a_process_with_an_error_that_gives_the_remedy() -> Result<()> {
    let (mut cluster, pki) = prepare(1, 1).await?;
    let other = Pki::init(&cluster, "other").await?;
    let again = pki.certs("init", &cluster, "1d").await.unwrap_err();
    assert!(again.to_string().contains("certs issue"), "{again}");
    let flag = |name: &str, file: String| vec![format!("--tls-{name}-file={file}")];
    for (args, expected) in [
        (flag("key", pki.file("master-2.key")), "the key that belongs to"),
        (flag("key", pki.file("ca.crt")), "holds no private key"),
        (flag("cert", pki.file("absent")), "cannot read"),
        (flag("ca", other.file("ca.crt")), "does not verify against"),
        (pki.flags("master-2").into(), "Correct --node-id"),
        (
            vec!["--tls-mode=accept".into(), "--http-address=0.0.0.0:0".into()],
            "a cluster secret is required",
        ),
    ] {
        for process in [&mut cluster.masters[0], &mut cluster.clients[0]] {
            process.start_with(&args)?;
            assert!(!process.wait_exit(JOB).await?.success());
            assert!(process.log().contains(expected), "{}", process.log_tail());
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_renewal_keeps_the_key_and_the_host_names() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let pki = Pki(dir.path().into());
    let mut keys = Vec::new();
    for (verb, master) in [
        ("init", "1=lb.example,192.0.2.1,2001:db8::1"),
        ("issue", "1=new.example"),
    ] {
        let args = ["certs", verb, &pki.file(""), "--master", master].map(String::from);
        assert_eq!(run_to_end("mooncakectl", &args).await?.0, 0);
        keys.push(fs::read(pki.file("master-1.key"))?);
    }
    assert_eq!(keys[0], keys[1]);
    let shown = Command::new("openssl")
        .args(["x509", "-noout", "-text", "-in", &pki.file("master-1.crt")])
        .output()
        .await?;
    let shown = String::from_utf8(shown.stdout)?;
    for part in ["P-256", "lb.example", "192.0.2.1", "2001:DB8:", "new.example"] {
        assert!(shown.contains(part), "{shown}");
    }
    Ok(())
}

#[test]
fn reported_expiry_is_the_earliest_in_the_certificate_chain() -> Result<()> {
    const SCRIPT: &str = r#"
        new() { openssl req -x509 -newkey ed25519 -nodes -subj "/CN=$1" -keyout "$1.key" -out "$1.crt" -days "${@:2}"; }
        new retired 1
        new root "$1"
        new middle "$2" -CA root.crt -CAkey root.key
        new leaf "$3" -CA middle.crt -CAkey middle.key -addext basicConstraints=CA:FALSE
        cat middle.crt >>leaf.crt
        cat retired.crt >>root.crt"#;
    for days in [["5", "50", "50"], ["50", "5", "50"], ["50", "50", "5"]] {
        let dir = tempfile::tempdir()?;
        let mut script = std::process::Command::new("bash");
        let output = script
            .args(["-ec", SCRIPT, "bash"])
            .args(days)
            .current_dir(&dir)
            .output()?;
        ensure!(output.status.success(), "{output:?}");
        let [cert, key, ca] = ["leaf.crt", "leaf.key", "root.crt"].map(|name| dir.path().join(name));
        let tls = Tls::load(Files { cert, key, ca }, Mode::Require).map_err(anyhow::Error::msg)?;
        let left_s = tls.expiry() - std::time::UNIX_EPOCH.elapsed()?.as_secs() as i64;
        assert_eq!((left_s + 43_200) / 86_400, 5, "{days:?}");
    }
    Ok(())
}
