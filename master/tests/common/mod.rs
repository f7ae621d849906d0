//! Helpers for the consensus tests: in-process clusters, settings for master processes, and probes of the Raft port.
#![allow(dead_code, reason = "each test file uses its part")]

mod exit;

use mooncake_testing::eventually;
use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mooncake_master::config::MemberAddress;
use mooncake_master::consensus::{Consensus, Handle, Options, Sessions, Timers};
use mooncake_proto::hello::{self, HelloConfig, Purpose, Secret};
use mooncake_proto::ids::NodeId;
use mooncake_proto::pb::raft as pb;
use mooncake_proto::pb::raft::raft_client::RaftClient;
use mooncake_state::{
    NodeAbout,
    log::{Entry, Mutation},
};
use tonic::transport::Channel;

/// The timeout of each wait. It is generous because test machines are shared, and a passing test never reaches it.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// Long timers for tests that are not about elections, so that a machine that stalls for seconds starts none. A leader
/// whose process dies, or that transfers leadership, is replaced without waiting for them.
pub const CALM: Timers = Timers {
    heartbeat_ms: 200,
    election_min_ms: 1500,
    election_max_ms: 3000,
};
/// [`CALM`] as command-line arguments.
pub const CALM_ARGS: [&str; 6] = [
    "--heartbeat-ms",
    "200",
    "--election-min-ms",
    "1500",
    "--election-max-ms",
    "3000",
];

const SECRET: &str = "the secret of the tests";

pub fn secret() -> Secret {
    Secret::new(SECRET.as_bytes()).unwrap()
}

/// An entry that registers a node, which a test can later look for in the state.
pub fn register(name: &str) -> Entry {
    Mutation::RegisterNode {
        node: NodeId(name.to_owned()),
        store_id: format!("store of {name}"),
        expected_incarnation: 0,
        about: NodeAbout::default(),
    }
    .at(1)
}

/// A client for a Raft port that claims to be master 99, which is not a member.
pub fn raft_client(
    address: &str,
    cluster_id: &str,
    secret: Option<Secret>,
    purpose: Purpose,
) -> RaftClient<Channel> {
    let hello = HelloConfig {
        cluster_id: cluster_id.into(),
        secret,
        node_id: "99".into(),
        instance_id: "test".into(),
        software: "test".into(),
        features: 0,
    };
    RaftClient::new(hello::channel(address, Arc::new(hello), purpose))
}

pub async fn probe(address: &str, with_state_digest: bool) -> Option<pb::ProbeResponse> {
    let mut client = raft_client(
        address,
        mooncake_proto::DEFAULT_CLUSTER_ID,
        Some(secret()),
        Purpose::Raft,
    );
    let ask = client.probe(pb::ProbeRequest {
        with_state_digest,
        ..Default::default()
    });
    Some(
        tokio::time::timeout(Duration::from_secs(20), ask)
            .await
            .ok()?
            .ok()?
            .into_inner(),
    )
}

/// The whole text of an error, causes included.
pub fn text(status: &tonic::Status) -> String {
    let mut text = status.to_string();
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        text += &format!(": {error}");
        source = error.source();
    }
    text
}

/// A master in this process.
pub struct Local {
    pub consensus: Option<Consensus>,
    pub sessions: Option<Sessions>,
    pub handle: Handle,
}

/// How the masters of a test cluster are started.
#[derive(Clone)]
pub struct Setup {
    pub directory: std::path::PathBuf,
    pub members: BTreeMap<u64, MemberAddress>,
    pub snapshot_every: u64,
    pub snapshot_keep: u64,
}

impl Setup {
    pub fn new(directory: &Path, size: u64) -> Self {
        let members = (1..=size).map(|id| {
            (
                id,
                MemberAddress {
                    rpc: mooncake_testing::reserve_port().to_string(),
                    http: mooncake_testing::reserve_port().to_string(),
                },
            )
        });
        let setup = Self {
            directory: directory.to_owned(),
            members: members.collect(),
            snapshot_every: 10_000,
            snapshot_keep: 2_000,
        };
        // Write the secret once, before any process starts. A second write could show a starting process an empty file.
        std::fs::write(setup.secret_file(), SECRET).unwrap();
        setup
    }

    /// The path of the file that holds [`secret`].
    pub fn secret_file(&self) -> std::path::PathBuf {
        self.directory.join("secret")
    }

    pub fn options(&self, id: u64) -> Options {
        Options {
            cluster_id: mooncake_proto::DEFAULT_CLUSTER_ID.into(),
            node_id: id,
            data_dir: self.directory.join(format!("m{id}")),
            secret: Some(secret()),
            timers: CALM,
            snapshot_every: self.snapshot_every,
            snapshot_keep: self.snapshot_keep,
            address: self.members[&id].clone(),
            initial_cluster: self.members.clone(),
            bootstrap: true,
        }
    }

    pub async fn start(&self, id: u64) -> Local {
        self.start_as(self.options(id)).await
    }

    pub async fn start_as(&self, options: Options) -> Local {
        let address: SocketAddr = options.address.rpc.parse().unwrap();
        let listener = TcpListener::bind(address).unwrap();
        exit::without_destructors();
        let (consensus, sessions) = Consensus::start(options, listener).await.unwrap();
        Local {
            handle: consensus.handle(),
            consensus: Some(consensus),
            sessions: Some(sessions),
        }
    }

    pub async fn start_all(&self) -> BTreeMap<u64, Local> {
        let mut all = BTreeMap::new();
        for id in self.members.keys() {
            all.insert(*id, self.start(*id).await);
        }
        all
    }
}

impl Local {
    pub async fn stop(&mut self) {
        self.sessions = None;
        self.consensus.take().unwrap().shutdown().await.unwrap();
    }
}

/// Waits until one of the masters leads and serves, and returns its id.
pub async fn serving(masters: &BTreeMap<u64, Local>) -> u64 {
    let wait = masters
        .iter()
        .filter(|(_, master)| master.consensus.is_some())
        .map(|(id, master)| {
            let (id, mut leadership) = (*id, master.handle.leadership());
            Box::pin(async move {
                leadership.wait_for(|now| now.is_serving).await.unwrap();
                id
            })
        });
    tokio::time::timeout(PATIENCE, futures_util::future::select_all(wait))
        .await
        .expect("a leader")
        .0
}

/// Like [`serving`], but also waits until all masters, which must be members, have the newest cluster version. After
/// that, the leader appends no entries by itself.
pub async fn settled(masters: &BTreeMap<u64, Local>) -> u64 {
    let leader = serving(masters).await;
    for master in masters.values() {
        eventually("the newest cluster version", async || {
            // The leader sets the cluster's identity after it has raised the version.
            Ok(!master.handle.state().identity().is_empty())
        })
        .await
        .unwrap();
    }
    leader
}
