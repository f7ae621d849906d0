//! Random stores, earlier versions and faults: a node stages exactly the objects that were listed, or nothing.
//!
//! `MOONCAKE_SEED=FIRST` runs other seeds.

use super::*;
use axum::{Router, body::Body, extract::State};
use mooncake_testing::eventually;
use parking_lot::Mutex;
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

const SEEDS: u64 = 32;
const NAMES: [&str; 3] = ["a.dat", "b.dat", "c.dat"];
/// The size of each object, which takes several requests to download.
const SIZE: usize = 3 << 20;

/// The training step of each object, which is also its content and its modification time.
type Steps = [u8; NAMES.len()];

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Etags {
    #[default]
    True,
    Empty,
    Placeholder,
    /// The ETags look like digests, but depend only on the object's key.
    Stale,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    None,
    Restart,
    SeedLeaves,
}

/// How the store's modification times behave.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Times {
    #[default]
    True,
    /// Listings have the true time, and responses are an hour ahead.
    Shifted,
    /// Listings have the true time, and every response has a different one.
    Unstable,
    /// Listings have the true time, and responses always have the same one.
    Frozen,
    Constant,
}

/// How a listing breaks off after its first page.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Cut {
    NoToken,
    ErrorPage,
    EmptyBody,
    /// Every later page has the same token.
    Loop,
}

/// The release that stored the version of step 0.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Earlier {
    None,
    This,
    WithTimes,
    WithoutTimes,
}

#[derive(Debug, Default)]
struct Store {
    etags: Etags,
    times: Times,
    /// Whether the ETags in responses differ from those in listings.
    serves_other_etags: bool,
    /// How the next listing breaks off, if it does.
    cut: Option<Cut>,
    /// Whether headers round the modification time up to a whole second, as OpenStack Swift does.
    rounds_up: bool,
    steps: Steps,
    listings: Vec<Steps>,
    responses: u32,
    /// The number of the response before which every object is overwritten with its next step.
    overwrite_at: Option<u32>,
    /// Whether one more object is overwritten with its next step after each listing.
    has_writer: bool,
    /// The number of the response that is truncated halfway.
    cut_at: Option<u32>,
    /// After this many ranges of a download, the rest wait.
    ranges_until_hold: Option<u32>,
    is_holding: bool,
    released: CancellationToken,
}

impl Store {
    fn etag(&self, index: usize) -> String {
        match self.etags {
            Etags::True => format!("9e107d9d372bb6826bd81d3542a41{index}{:02x}", self.steps[index]),
            Etags::Empty => String::new(),
            Etags::Placeholder => "0".repeat(32),
            Etags::Stale => format!("9e107d9d372bb6826bd81d3542a419d{index}"),
        }
    }

    fn minute(&self, index: usize) -> u8 {
        if self.times == Times::Constant {
            0
        } else {
            self.steps[index]
        }
    }

    /// Responds with one of a listing's two pages. The token of the second page is the listing's index in `listings`.
    fn list(&mut self, query: &str) -> Response {
        let token = query
            .split('&')
            .find_map(|pair| pair.strip_prefix("continuation-token="));
        let (indices, end) = match (token, self.cut) {
            (None, Some(Cut::NoToken)) => (0..1, "<IsTruncated>true</IsTruncated>".into()),
            (None, _) => (
                0..1,
                format!(
                    "<IsTruncated>true</IsTruncated><NextContinuationToken>{}</NextContinuationToken>",
                    self.listings.len()
                ),
            ),
            (Some(token), Some(Cut::Loop)) => (
                1..1,
                format!("<NextContinuationToken>{token}</NextContinuationToken>"),
            ),
            (Some(_), Some(cut)) => {
                self.cut = None;
                let error = "<Error><Code>InternalError</Code></Error>";
                return if cut == Cut::ErrorPage { error } else { "" }.into_response();
            }
            (Some(_), None) => (1..NAMES.len(), "<IsTruncated>false</IsTruncated>".into()),
        };
        self.cut.take_if(|cut| *cut == Cut::NoToken);
        let listed = Store {
            etags: self.etags,
            times: self.times,
            steps: token.map_or(self.steps, |token| self.listings[token.parse::<usize>().unwrap()]),
            ..Store::default()
        };
        let contents = String::from_iter(indices.map(|index| {
            format!(
                "<Contents><Key>m/{}</Key><Size>{SIZE}</Size><ETag>\"{}\"</ETag>\
                 <LastModified>2024-01-01T00:{:02}:00.250Z</LastModified></Contents>",
                NAMES[index],
                listed.etag(index),
                listed.minute(index)
            )
        }));
        if token.is_none() {
            self.listings.push(self.steps);
            self.steps[self.listings.len() % NAMES.len()] += u8::from(self.has_writer);
        }
        format!("<ListBucketResult>{end}{contents}</ListBucketResult>").into_response()
    }

    fn headers(&self, index: usize) -> [(&'static str, String); 2] {
        let minute = if self.times == Times::Frozen {
            0
        } else {
            self.minute(index)
        };
        let prefix = if self.serves_other_etags { "served-" } else { "" };
        let (hour, second) = match self.times {
            Times::Shifted | Times::Frozen => (1, 0),
            Times::Unstable => (1 + self.responses / 60, self.responses % 60),
            Times::True | Times::Constant => (0, self.rounds_up.into()),
        };
        [
            ("etag", format!("\"{prefix}{}\"", self.etag(index))),
            (
                "last-modified",
                format!("Mon, 01 Jan 2024 {hour:02}:{minute:02}:{second:02} GMT"),
            ),
        ]
    }

    /// What an earlier release recorded about each object of step 0.
    fn recorded(&self, has_times: bool) -> [(&'static str, usize, String, Option<String>); NAMES.len()] {
        std::array::from_fn(|index| {
            let (version, label) = match self.etags {
                Etags::Empty => ("modified-1704067200".into(), "pinned-time"),
                _ => (self.etag(index), "listed-time"),
            };
            (
                NAMES[index],
                SIZE,
                version,
                has_times.then(|| format!("{label}:1704067200250")),
            )
        })
    }

    fn get(&self, index: usize, request: &Request) -> Response {
        let mut response = ranged(request, &vec![self.steps[index]; SIZE]);
        if self.cut_at == Some(self.responses) && !is_probe(request) {
            let pieces = [
                Ok(vec![self.steps[index]; 1000]),
                Err(std::io::Error::other("cut")),
            ];
            response.headers_mut().insert("content-length", SIZE.into());
            *response.body_mut() = Body::from_stream(futures_util::stream::iter(pieces));
        }
        response
    }

    fn must_wait(&mut self) -> bool {
        self.is_holding = self.ranges_until_hold == Some(0);
        self.ranges_until_hold = self.ranges_until_hold.map(|left| left.saturating_sub(1));
        self.is_holding
    }
}

fn is_probe(request: &Request) -> bool {
    request
        .headers()
        .get("range")
        .is_some_and(|range| range == "bytes=0-0")
}

type Shared = Arc<Mutex<Store>>;

async fn respond(State(store): State<Shared>, request: Request) -> Response {
    let index = NAMES.iter().position(|name| request.uri().path().ends_with(name));
    let is_download = index.is_some() && !is_probe(&request);
    let released = store.lock().released.clone();
    if is_download && store.lock().must_wait() {
        released.cancelled().await;
    }
    let store = &mut *store.lock();
    store.responses += 1;
    let earlier = index.map(|index| store.headers(index));
    if store.overwrite_at.take_if(|at| *at == store.responses).is_some() {
        store.steps = store.steps.map(|step| step + 1);
    }
    match index.zip(earlier) {
        Some((index, _)) if store.etags == Etags::True => {
            (store.headers(index), store.get(index, &request)).into_response()
        }
        // A gateway's file changes after the headers have been sent.
        Some((index, earlier)) => (earlier, store.get(index, &request)).into_response(),
        None => store.list(request.uri().query().unwrap_or_default()),
    }
}

/// The step of each file of a staged copy, or `None` if one has bytes of several.
fn staged_steps(directory: &str) -> Option<Steps> {
    let step = |name: &str| {
        let bytes = std::fs::read(Path::new(directory).join(name)).unwrap();
        (bytes == vec![bytes[0]; SIZE]).then_some(bytes[0])
    };
    Some([step(NAMES[0])?, step(NAMES[1])?, step(NAMES[2])?])
}

async fn run_seed(cluster: &mut Cluster, store: &Shared, seed: u64) -> Result<()> {
    let rng = &mut StdRng::seed_from_u64(seed);
    let etags = [Etags::True, Etags::Empty, Etags::Placeholder, Etags::Stale][seed as usize % 4];
    let times = [
        Times::True,
        Times::True,
        Times::Shifted,
        Times::Unstable,
        Times::Frozen,
        Times::Constant,
    ];
    let (times, names_revisions) = (*times.choose(rng).expect("not empty"), rng.random_ratio(1, 3));
    let earlier = [
        Earlier::None,
        Earlier::This,
        Earlier::WithTimes,
        Earlier::WithoutTimes,
    ][seed as usize / 4 % 4];
    *store.lock() = Store {
        etags,
        ..Store::default()
    };
    let source = format!("s3://bucket-{seed}/m/");
    let body = |revision: u8| {
        let mut body = request(&source);
        body["model"] = json!({"model_id": format!("m{seed}"), "revision": names_revisions.then(|| format!("r{revision}"))});
        body
    };
    let recorded = store.lock().recorded(earlier == Earlier::WithTimes);
    match earlier {
        Earlier::None => {}
        Earlier::This => drop(cluster.complete(&body(0), JOB).await?),
        Earlier::WithTimes | Earlier::WithoutTimes => {
            let stored = earlier_request(&cluster.nodes, &source, body(0)["model"].take(), recorded)?;
            cluster.complete(&stored, JOB).await?;
        }
    }

    let fault = *[Fault::None, Fault::Restart, Fault::SeedLeaves]
        .choose(rng)
        .expect("not empty");
    let responses = 16;
    let cuts = [Cut::NoToken, Cut::ErrorPage, Cut::EmptyBody, Cut::Loop];
    let cut = cuts.get(rng.random_range(0..8)).copied();
    let overwrite_at = rng.random_ratio(1, 2).then(|| rng.random_range(2..responses));
    *store.lock() = Store {
        etags,
        times,
        serves_other_etags: rng.random_ratio(1, 4),
        cut,
        steps: rng.random::<[bool; 3]>().map(u8::from),
        rounds_up: rng.random(),
        overwrite_at,
        has_writer: rng.random_ratio(1, 4),
        cut_at: rng.random_ratio(1, 2).then(|| rng.random_range(2..responses)),
        ranges_until_hold: (fault != Fault::None).then(|| rng.random_range(1..6)),
        ..Store::default()
    };
    let (status, created) = cluster.post_job(&body(1)).await?;
    if matches!(cut, Some(Cut::NoToken | Cut::Loop)) && status == 422 {
        return Ok(());
    }
    ensure!(status == 201, "{created:#}");
    let listings = store.lock().listings.clone();
    let id = created["job_id"].as_str().context("an id")?;
    let url = format!(
        "{}/api/v1/model-distribution/jobs?job_id={id}",
        cluster.endpoints[0]
    );
    eventually("the download waits, or has ended", async || {
        let job: Value = cluster.http.get(&url).send().await?.json().await?;
        Ok(store.lock().is_holding || job["status"] == "completed" || job["status"] == "failed")
    })
    .await?;
    let seed_node = cluster
        .nodes
        .iter()
        .position(|node| created["seed_node_id"] == **node);
    let seed_node = seed_node.context("a seed")?;
    match fault {
        Fault::None => {}
        Fault::Restart => {
            cluster.clients[seed_node].kill();
            cluster.clients[seed_node].start()?;
        }
        Fault::SeedLeaves => drop(cluster.clients[seed_node].terminate(JOB).await?),
    }
    store.lock().released.cancel();
    let job = cluster.wait_ended(id, JOB).await?;
    if fault == Fault::SeedLeaves {
        cluster.wait_node_status(seed_node, "down").await?;
        cluster.clients[seed_node].start()?;
    }
    cluster.wait_ready().await?;

    let store = store.lock();
    let context = format!("{fault:?}, overwritten at {overwrite_at:?}: {store:?} {job:#}");
    let is_overwritten = overwrite_at.is_some() || store.has_writer;
    let is_hidden = times == Times::Constant && etags != Etags::True;
    let placements = (0..3).map(|node| cluster.placement(&job, node));
    let staged = Vec::from_iter(placements.filter(|placement| placement["state"] == "staged"));
    for placement in staged.iter().filter(|_| !is_hidden) {
        let found = staged_steps(placement["local_path"].as_str().context("a path")?);
        ensure!(
            found.is_some_and(|steps| listings.contains(&steps)),
            "{found:?} was not listed. {context}"
        );
    }
    let names_an_object = job.to_string().contains(".dat changed ");
    ensure!(
        staged.len() >= 2 || (is_overwritten && names_an_object),
        "{context}"
    );
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn staged_copy_has_exactly_the_listed_objects() -> Result<()> {
    let store = Shared::default();
    let (url, _server) = serve(Router::new().fallback(respond).with_state(store.clone())).await?;
    let environment = [("AWS_ENDPOINT_URL", &*url), ("AWS_SKIP_SIGNATURE", "true")];
    let options = ClusterOptions {
        master_args: vec!["--node-grace-s=8".into()],
        ..ClusterOptions::calm()
    };
    let mut cluster = cluster_with(options, &["s3://"], &environment).await?;
    let first = std::env::var("MOONCAKE_SEED").map_or(Ok(0), |text| text.parse())?;
    for seed in first..first + SEEDS {
        run_seed(&mut cluster, &store, seed)
            .await
            .with_context(|| format!("seed {seed}"))?;
    }
    Ok(())
}
