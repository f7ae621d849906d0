//! Upgrades from the binaries of an earlier release. Run it through `scripts/test-upgrade.sh`.
//!
//! In a rolling upgrade, the download must advance after each restart, new jobs must complete, a pin is updated, and both
//! versions of `mooncakectl` must work. No byte may be downloaded twice. Finally, the old models are damaged, repaired and
//! deleted.

use anyhow::{Context, Result, ensure};
use clap::Parser;
use mooncake_chaos::{
    Cluster, ClusterOptions, HttpSource, Model, Process, Testbed, TestbedOptions,
    cluster::{MASTER, READY_DEADLINE as DEADLINE, Security},
    model::{Prepared, journaled_blocks},
    process::{binary_path, build_product},
    testbed::command,
    weights::Weights,
};
use mooncake_state::{MIN_CLUSTER_VERSION, SUPPORTED_CLUSTER_VERSION};
use mooncake_testing::eventually;
use serde_json::{Value, json};
use std::{
    fs,
    path::{Path, PathBuf},
};

const CLIENT: &str = "mooncake_client";
const BLOCK_BYTES: u64 = 256 << 10;
const WEIGHTS: &str = "weights.bin";
/// The name of the pin, which is also the id of its model.
const PIN: &str = "chat";
/// The flag that holds the cluster version low enough for a return to the release before the last.
const OLD_HOLD: &str = "--max-cluster-version=22";

/// Upgrades a cluster after a full stop.
///
/// From the last release, it also upgrades one process at a time while a job is running, once masters first and once clients
/// first, and returns to the old masters under --max-cluster-version.
#[derive(Parser)]
struct Args {
    /// Directory with the old mooncake_master, mooncake_client and mooncakectl
    old: PathBuf,
    /// Instead, have the old binaries write the archive that the end-to-end tests open
    #[arg(long, value_name = "FILE")]
    write_fixture: Option<String>,
}

#[tokio::main]
async fn main() -> Result<()> {
    let args = Args::parse();
    if let Some(archive) = &args.write_fixture {
        return write_fixture(&args.old, archive).await;
    }
    build_product()?;
    let version = stop_and_upgrade(&args.old, None).await?;
    println!("passed: a full stop at cluster version {version}");
    // Only the last release must allow a rolling upgrade.
    if version < u64::from(MIN_CLUSTER_VERSION) {
        return Ok(());
    }
    stop_and_upgrade(&args.old, Some(OLD_HOLD)).await?;
    yield_to_old_hold(&args.old).await?;
    println!("passed: clusters with {OLD_HOLD}");
    for order in [[MASTER, CLIENT], [CLIENT, MASTER]] {
        let mut bed = Bed::start(&args.old, ClusterOptions::calm()).await?;
        roll(&mut bed, &args.old, order).await?;
        println!("passed: {} first", order[0]);
    }
    let mut options = ClusterOptions::calm();
    options
        .master_args
        .extend(["--snapshot-every=10", "--snapshot-keep=1"].map(String::from));
    hold_and_return(&mut Bed::start(&args.old, options).await?, &args.old).await?;
    println!("passed: the return under --max-cluster-version");
    roll_without_tokens(&args.old).await?;
    println!("passed: a cluster without tokens, under traffic from another host");
    Ok(())
}

struct Bed {
    cluster: Cluster,
    source: HttpSource,
    /// The source directory, with one subdirectory per model. The models' contents differ, because nodes would
    /// otherwise copy the files locally.
    directory: PathBuf,
    /// Unless this is set, the processes' logs are printed on drop.
    has_passed: bool,
}

impl Drop for Bed {
    fn drop(&mut self) {
        if !self.has_passed {
            eprintln!("{}", self.cluster.log_tails());
        }
    }
}

impl Bed {
    /// Starts the last release, with TLS and tokens.
    async fn start(old: &Path, options: ClusterOptions) -> Result<Self> {
        let mut bed = Self::prepare(old, options).await?;
        for client in &mut bed.cluster.clients {
            client.args_mut().push("--allow-source=push://".into());
        }
        bed.cluster.secure()?;
        bed.cluster.start_all().await?;
        Ok(bed)
    }

    /// Prepares a cluster of the old binaries without starting it. Uses only options that every release has.
    async fn prepare(old: &Path, options: ClusterOptions) -> Result<Self> {
        let mut cluster = Cluster::prepare(&options)?;
        let directory = cluster.dir().join("source");
        fs::create_dir(&directory)?;
        let source = HttpSource::start(&directory).await?;
        for master in &mut cluster.masters {
            master.set_program(old.join(MASTER));
        }
        for client in &mut cluster.clients {
            client.set_program(old.join(CLIENT));
            let allowed = [source.url.clone(), directory.display().to_string()];
            client
                .args_mut()
                .extend(allowed.map(|prefix| format!("--allow-source={prefix}")));
        }
        Ok(Self {
            cluster,
            source,
            directory,
            has_passed: false,
        })
    }

    /// Transfers leadership to master `id`. Retries, because a master that has just started is not eligible yet.
    async fn transfer(&self, id: usize) -> Result<()> {
        let (new, id) = (binary_path("")?, id.to_string());
        eventually(&format!("a transfer to master {id}"), async || {
            Ok(self.ctl(&new, &["cluster", "transfer", &id]).is_ok())
        })
        .await
    }

    /// One master's own view of the cluster.
    async fn status(&self, master: usize) -> Result<Value> {
        let url = format!("{}/api/v1/cluster?digest=true", self.cluster.endpoints[master]);
        Ok(self
            .cluster
            .http
            .get(url)
            .send()
            .await?
            .error_for_status()?
            .json()
            .await?)
    }

    async fn wait_equal_digests(&self) -> Result<()> {
        eventually("equal digests", async || {
            let mut digests = Vec::new();
            for master in 0..3 {
                let status = self.status(master).await?;
                digests.push(status["state_digest"].as_str().context("no digest")?.to_owned());
            }
            Ok(digests.iter().all(|digest| *digest == digests[0]))
        })
        .await
    }

    async fn wait_cluster_version(&mut self, version: u32) -> Result<()> {
        eventually(&format!("cluster version {version}"), async || {
            Ok(self.cluster_version().await? == u64::from(version))
        })
        .await
    }

    fn request(&self, job: &str, model: &str, base: &str, seed: usize) -> Result<Value> {
        let nodes: Vec<_> = self.cluster.nodes.iter().map(String::as_str).collect();
        let directory = self.directory.join(model);
        if !directory.exists() {
            Model::create(&directory, model, &[(WEIGHTS, 8 * BLOCK_BYTES)])?;
        }
        Model::existing(&directory, model).request(job, &format!("{base}/{model}"), nodes[seed], &nodes)
    }

    /// Completes a job that reads the source directory, and compares the copies.
    async fn distribute(&mut self, job: &str, model: &str, seed: usize) -> Result<()> {
        let request = self.request(job, model, &self.directory.to_string_lossy(), seed)?;
        self.cluster.complete(&request, DEADLINE).await?;
        self.compare_copies(model)
    }

    /// Distributes the next revision of a model that upgraded nodes compress, and send as deltas.
    async fn send_weights(&mut self, revision: &str, weights: &Weights, seed: usize) -> Result<()> {
        let (job, nodes) = (format!("weights-{revision}"), self.cluster.nodes.clone());
        let model = Model::existing(&self.directory.join(&job), "weights");
        weights.write(&model.directory, 1)?;
        let prepared = Prepared::of(model.clone())?.revised(revision);
        let request = prepared.request(&job, &model.directory.to_string_lossy(), &nodes[seed], &nodes)?;
        self.cluster.complete(&request, DEADLINE).await?;
        let copy = |root: &PathBuf| format!("{}/test/weights/{revision}/bin", root.display());
        self.cluster
            .roots
            .iter()
            .try_for_each(|root| model.assert_equal(&copy(root)))
    }

    /// Starts the job `partial`, and pauses its source after `blocks` blocks. Returns once every node has journaled
    /// them.
    async fn start_partial(&mut self, blocks: usize) -> Result<Value> {
        self.source.hold_at(0);
        let request = self.request("partial", "partial", &self.source.url, 0)?;
        self.cluster.create(&request).await?;
        self.advance_to(blocks).await?;
        Ok(request)
    }

    async fn advance_to(&self, blocks: usize) -> Result<()> {
        self.source.hold_at(blocks as u64 * BLOCK_BYTES);
        for root in &self.cluster.roots {
            let what = format!("{blocks} blocks in {}", root.display());
            eventually(&what, async || Ok(journaled_blocks(root)?.len() >= blocks)).await?;
        }
        Ok(())
    }

    fn copies(&self, id: &str) -> Vec<PathBuf> {
        let roots = self.cluster.roots.iter();
        roots.map(|root| root.join(format!("test/{id}/r1/bin"))).collect()
    }

    fn compare_copies(&self, id: &str) -> Result<()> {
        let model = Model::existing(&self.directory.join(id), id);
        self.copies(id)
            .iter()
            .try_for_each(|copy| model.assert_equal(&copy.to_string_lossy()))
    }

    fn process(&mut self, program: &str, index: usize) -> &mut Process {
        match program {
            MASTER => &mut self.cluster.masters[index],
            _ => &mut self.cluster.clients[index],
        }
    }

    fn ctl(&self, binaries: &Path, args: &[&str]) -> Result<String> {
        let admin = self.cluster.security().map(Security::token_file);
        self.ctl_as(binaries, admin.as_deref(), args)
    }

    fn ctl_as(&self, binaries: &Path, token_file: Option<&Path>, args: &[&str]) -> Result<String> {
        let mut flags = vec![format!("--endpoint={}", self.cluster.endpoints[0])];
        let ca_file = self.cluster.security().map(Security::ca_file);
        flags.extend(ca_file.map(|file| format!("--ca-file={}", file.display())));
        flags.extend(token_file.map(|file| format!("--token-file={}", file.display())));
        let args = Vec::from_iter(flags.iter().map(String::as_str).chain(args.iter().copied()));
        command(&binaries.join("mooncakectl").to_string_lossy(), &args, "")
    }

    /// Creates or updates the pin with the revision `v{number}`, and waits until the first `nodes` nodes link to it.
    async fn pin(&self, binaries: &Path, number: u8, nodes: usize) -> Result<()> {
        let directory = self.directory.join(format!("{PIN}-v{number}"));
        fs::create_dir(&directory)?;
        fs::write(
            directory.join(WEIGHTS),
            vec![100 + number; 2 * BLOCK_BYTES as usize],
        )?;
        let args = [
            "pin",
            if number == 1 { "create" } else { "update" },
            PIN,
            &format!("file://{}", directory.display()),
            &format!("--model-id={PIN}"),
            &format!("--revision=v{number}"),
            &format!("--to={}", self.cluster.nodes[..nodes].join(",")),
            "--format=bin",
            "--provider=test",
            "--watch",
        ];
        self.ctl(binaries, &args)?;
        self.wait_links(number, nodes).await
    }

    async fn wait_links(&self, number: u8, nodes: usize) -> Result<()> {
        let model = Model::existing(&self.directory.join(format!("{PIN}-v{number}")), PIN);
        let is_linked = |root: &PathBuf| {
            let link = format!("{}/pins/{PIN}/current", root.display());
            model.assert_equal(&link).is_ok()
        };
        eventually(&format!("links to v{number}"), async || {
            Ok(self.cluster.roots[..nodes].iter().all(is_linked))
        })
        .await
    }

    fn token_file(&self, name: &str) -> PathBuf {
        self.cluster.dir().join(format!("{name}.token"))
    }

    /// Creates the read tokens `reader` and `revoked`.
    async fn create_tokens(&mut self, binaries: &Path) -> Result<()> {
        for name in ["reader", "revoked"] {
            let token = self.ctl(binaries, &["token", "create", name, "--role=read"])?;
            fs::write(self.token_file(name), token)?;
        }
        Ok(())
    }

    fn check_tokens(&self, binaries: &Path) -> Result<()> {
        let run = |name, args: &[&str]| self.ctl_as(binaries, Some(&self.token_file(name)), args);
        run("reader", &["pin", "get", PIN])?;
        for (name, verb, status) in [("reader", "delete", "403"), ("revoked", "get", "401")] {
            let result = run(name, &["pin", verb, PIN]);
            ensure!(
                result
                    .as_ref()
                    .is_err_and(|error| error.to_string().contains(&format!("({status}):"))),
                "`pin {verb}` with the token {name}: {result:?}"
            );
        }
        Ok(())
    }

    fn create_scoped_token(&self, binaries: &Path) -> Result<()> {
        let sources = format!("--sources={}", self.directory.display());
        let args = [
            "token",
            "create",
            "team",
            "--role=operate",
            "--models=team-*",
            &sources,
        ];
        Ok(fs::write(self.token_file("team"), self.ctl(binaries, &args)?)?)
    }

    /// Runs a job that fails because nodes may not read its source. Checks that the error shown to the token `team`
    /// does not reveal the allowed sources.
    async fn refuse(&mut self, id: &str, seed: usize) -> Result<()> {
        let mut request = self.request(id, "staged", "/forbidden", seed)?;
        for part in ["model", "manifest"] {
            request[part]["model_id"] = id.into();
        }
        request["manifest"]["files"][0]["checksum"] = "0".repeat(64).into();
        self.cluster.create(&request).await?;
        self.cluster.wait_ended(id, DEADLINE).await?;
        let seen = self.ctl_as(
            &binary_path("")?,
            Some(&self.token_file("team")),
            &["jobs", "list", "--json"],
        )?;
        ensure!(
            seen.contains(id) && seen.contains("--allow-source") && !seen.contains(&self.source.url),
            "{seen}"
        );
        Ok(())
    }

    /// Checks that every master and node enforces the revocation of a key, whichever release it runs.
    fn revoke_key(&self, binaries: &Path, digit: usize) -> Result<()> {
        let key = digit.to_string().repeat(64);
        self.ctl(binaries, &["certs", "revoke", "--force", &key])
            .map(drop)
    }

    /// A request for each route that creates a job in the old release. The files are not in the order of their paths.
    fn requests_to_resend(&self) -> Result<Vec<(String, Value)>> {
        const JOBS: &str = "model-distribution/jobs";
        let directory = self.directory.join("resent");
        Model::create(&directory, "resent", &[("a.bin", 10), ("b.bin", 20)])?;
        let mut job = self.request("resent", "resent", &self.directory.to_string_lossy(), 0)?;
        job["manifest"]["files"]
            .as_array_mut()
            .context("no files")?
            .reverse();
        let (mut pushed, mut staged, mut doomed) = (
            job["manifest"].clone(),
            job["model"].clone(),
            self.request("doomed", "doomed", "/forbidden", 0)?,
        );
        (pushed["revision"], staged["model_id"], doomed["priority"]) =
            (json!("pushed"), json!("staged"), json!(1));
        (0..2).for_each(|file| pushed["files"][file]["download_url"] = json!("push://"));
        let push = json!({"job_id": "pushed", "manifest": pushed, "count": 1, "policy": {"deadline_s": 1}});
        Ok(vec![
            (JOBS.into(), job),
            (JOBS.into(), doomed),
            (
                JOBS.into(),
                json!({"job_id": "listed", "source": directory, "count": 1}),
            ),
            (format!("{JOBS}/doomed/retry"), json!({"job_id": "retried"})),
            (
                "models/verify".into(),
                json!({"job_id": "verified", "model": staged}),
            ),
            ("pushes".into(), push),
        ])
    }

    /// Sends the requests, and waits for each one's job to end.
    async fn send_all(&mut self, requests: &[(String, Value)], status: u16) -> Result<()> {
        for (path, body) in requests {
            let url = format!("{}/api/v1/{path}", self.cluster.endpoints[0]);
            let response = self.cluster.http.post(url).json(body).send().await?;
            ensure!(response.status() == status, "{path}: {}", response.text().await?);
            self.cluster
                .wait_ended(body["job_id"].as_str().context("no id")?, DEADLINE)
                .await?;
        }
        Ok(())
    }

    /// Runs `mooncakectl follow` on the pin until the pin's current version has become its good version.
    async fn make_good(&mut self, binaries: &Path, pin: &str) -> Result<()> {
        let security = self.cluster.security().context("no TLS")?;
        let _follow = tokio::process::Command::new(binaries.join("mooncakectl"))
            .args([
                "follow",
                pin,
                "--exec=true",
                "--min-healthy=0s",
                "--name=engine",
                "--node-url",
            ])
            .arg(&self.cluster.client_endpoints[0])
            .env("MOONCAKE_CA_FILE", security.ca_file())
            .env("MOONCAKE_TOKEN_FILE", security.token_file())
            .kill_on_drop(true)
            .spawn()?;
        eventually("a good version", async || {
            let status = self.cluster.get(&format!("/api/v1/pins/{pin}")).await?;
            Ok(status.to_string().contains(r#""good_version":"#))
        })
        .await
    }

    async fn cluster_version(&mut self) -> Result<u64> {
        let status = self.cluster.get("/api/v1/cluster").await?;
        status["cluster_version"].as_u64().context("no cluster version")
    }
}

/// Upgrades three masters that have different snapshots. One of them is dead, and the leader's log has an uncommitted tail.
/// Returns the cluster version that the old release has stored.
async fn stop_and_upgrade(old: &Path, hold: Option<&str>) -> Result<u64> {
    let mut options = ClusterOptions::calm();
    options.master_args.extend(hold.map(String::from));
    let mut bed = Bed::prepare(old, options).await?;
    for (master, every) in bed.cluster.masters.iter_mut().zip([7, 19, 10_000]) {
        let flags = [format!("--snapshot-every={every}"), "--snapshot-keep=1".into()];
        master.args_mut().extend(flags);
    }
    bed.cluster.start_all().await?;
    bed.distribute("first", "first", 0).await?;
    eventually("the old release's cluster version", async || {
        Ok(bed.cluster_version().await? > 1)
    })
    .await?;
    let version = bed.cluster_version().await?;
    let leader = bed.cluster.leader().await?;
    let (follower, dead) = ((leader + 1) % 3, (leader + 2) % 3);
    bed.cluster.masters[dead].kill();
    bed.distribute("second", "second", 1).await?;
    // Create an uncommitted entry: the leader proposes marking the killed nodes as suspected, and no follower
    // acknowledges it.
    bed.cluster.masters[follower].freeze()?;
    bed.cluster.clients.iter_mut().for_each(Process::kill);
    eventually("an uncommitted entry", async || {
        let status = bed.status(leader).await?;
        Ok(status["last_log_index"].as_u64() > status["applied_index"].as_u64())
    })
    .await?;
    for master in [leader, follower] {
        bed.cluster.masters[master].kill();
    }
    for master in &mut bed.cluster.masters {
        master.args_mut().retain(|arg| Some(arg.as_str()) != hold);
    }

    if version < u64::from(MIN_CLUSTER_VERSION) {
        let master = &mut bed.cluster.masters[leader];
        master.set_program(binary_path(MASTER)?);
        master.start_with(&[format!("--max-cluster-version={version}")])?;
        ensure!(
            master.wait_exit(DEADLINE).await?.code() == Some(3),
            "{}",
            master.log_tail()
        );
        master.set_program(old.join(MASTER));
        master.start()?;
        bed.cluster.wait_live(leader).await?;
        bed.cluster.masters[leader].kill();
    }
    for master in [leader, follower] {
        bed.cluster.masters[master].set_program(binary_path(MASTER)?);
        bed.cluster.masters[master].start()?;
    }
    bed.cluster.wait_masters_ready().await?;
    ensure!(bed.cluster_version().await? == version.max(MIN_CLUSTER_VERSION.into()));
    if version < u64::from(MIN_CLUSTER_VERSION) && hold.is_none() {
        let client = &mut bed.cluster.clients[0];
        client.start()?;
        client.wait_log("one release at a time", DEADLINE).await?;
        client.kill();
    }
    for client in &mut bed.cluster.clients {
        client.set_program(binary_path(CLIENT)?);
        client.start()?;
    }
    bed.cluster.wait_ready().await?;
    for id in ["first", "second"] {
        ensure!(bed.cluster.job(id).await?["status"] == "completed");
        bed.distribute(&format!("{id}-again"), id, 2).await?;
    }
    bed.distribute("third", "third", 2).await?;
    bed.cluster.masters[dead].set_program(binary_path(MASTER)?);
    bed.cluster.masters[dead].start()?;
    bed.cluster.wait_ready().await?;
    bed.wait_cluster_version(SUPPORTED_CLUSTER_VERSION).await?;
    bed.wait_equal_digests().await?;
    bed.has_passed = true;
    Ok(version)
}

/// Checks that an upgraded leader gives up leadership while an old master holds the cluster version below the new
/// release's minimum.
async fn yield_to_old_hold(old: &Path) -> Result<()> {
    let mut bed = Bed::prepare(old, ClusterOptions::calm()).await?;
    bed.cluster.masters[2].args_mut().push(OLD_HOLD.into());
    bed.cluster.start_all().await?;
    bed.wait_cluster_version(22).await?;
    let master = &mut bed.cluster.masters[0];
    master.terminate(DEADLINE).await?;
    master.set_program(binary_path(MASTER)?);
    master.start()?;
    bed.cluster.endpoints.swap(0, 1);
    eventually("the new master yields", async || {
        let _ = bed.ctl(old, &["cluster", "transfer", "1"]);
        Ok(bed.cluster.masters[0]
            .log()
            .contains("master 3 holds the cluster at version 22"))
    })
    .await?;
    bed.distribute("held", "held", 0).await?;
    ensure!(bed.cluster_version().await? == 22);
    bed.cluster.endpoints.swap(0, 1);
    let readiness = bed
        .cluster
        .http
        .get(format!("{}/readyz", bed.cluster.endpoints[0]));
    let readiness = readiness.send().await?.text().await?;
    ensure!(readiness.contains("without --max-cluster-version"), "{readiness}");

    let master = &mut bed.cluster.masters[2];
    master.terminate(DEADLINE).await?;
    master.args_mut().pop();
    master.start()?;
    bed.cluster.wait_ready().await?;
    bed.wait_cluster_version(MIN_CLUSTER_VERSION).await?;
    bed.has_passed = true;
    Ok(())
}

async fn roll(bed: &mut Bed, old: &Path, order: [&str; 2]) -> Result<()> {
    let new = binary_path("")?;
    bed.distribute("staged", "staged", 0).await?;
    let (mut blocks, mut new_masters, mut pinned) = (1, 0, 1);
    bed.create_tokens(old).await?;
    bed.ctl(old, &["token", "revoke", "revoked"])?;
    bed.pin(old, pinned, 3).await?;
    bed.create_scoped_token(old)?;
    let requests = bed.requests_to_resend()?;
    bed.send_all(&requests, 201).await?;
    let partial = bed.start_partial(blocks).await?;
    let mut weights = Weights::synthetic(8 * BLOCK_BYTES as usize);

    for (program, index) in order
        .into_iter()
        .flat_map(|program| (0..3).map(move |index| (program, index)))
    {
        let process = bed.process(program, index);
        let name = process.name.clone();
        ensure!(
            process.terminate(DEADLINE).await?.success(),
            "{name} did not stop cleanly"
        );
        process.set_program(new.join(program));
        process.start()?;
        bed.cluster.wait_ready().await?;
        if program == MASTER {
            new_masters += 1;
            // Test a new leader with old followers first, and then an old leader with new followers.
            bed.transfer(if index == 0 { 1 } else { 3 }).await?;
        }
        let version = if new_masters == 3 {
            SUPPORTED_CLUSTER_VERSION
        } else {
            MIN_CLUSTER_VERSION
        };
        bed.wait_cluster_version(version).await?;

        bed.send_all(&requests, 200).await?;
        blocks += 1;
        bed.advance_to(blocks).await?;
        bed.distribute(&format!("reuse-{name}"), "staged", 0).await?;
        // Client 0 is upgraded first and client 2 last, so blocks flow both ways between the versions.
        for seed in [0, 2] {
            let id = format!("{name}-seed-{seed}");
            bed.distribute(&id, &id, seed).await?;
            weights = weights.step(0.01, 1);
            bed.send_weights(&id, &weights, seed).await?;
        }
        for binaries in [old, &new] {
            bed.ctl(binaries, &["jobs", "get", &format!("reuse-{name}")])?;
            bed.ctl(binaries, &["cluster", "status"])?;
            pinned += 1;
            bed.pin(binaries, pinned, 3).await?;
            bed.check_tokens(binaries)?;
        }
        for seed in [0, 2] {
            bed.refuse(&format!("team-{name}-{seed}"), seed).await?;
        }
        bed.revoke_key(&new, blocks)?;
        println!("upgraded {name}");
    }

    let first = bed.ctl(&new, &["models", "get", &format!("{PIN}@v1")])?;
    ensure!(
        !first.contains("left by an earlier job or pin"),
        "a version of the old release changed its protection:\n{first}"
    );
    bed.pin(&new, pinned + 1, 3).await?;
    bed.ctl(&new, &["pin", "rollback", PIN])?;
    bed.wait_links(pinned, 3).await?;

    bed.source.release();
    bed.cluster.complete(&partial, DEADLINE).await?;
    let again = bed.source.bytes_served_again();
    ensure!(again == 0, "{again} bytes were downloaded twice");
    for id in ["staged", "partial"] {
        let (name, copies) = (format!("{id}@r1"), bed.copies(id));
        bed.compare_copies(id)?;
        fs::remove_file(copies[1].join(WEIGHTS))?;
        bed.ctl(&new, &["models", "verify", &name, "--watch"])?;
        bed.compare_copies(id)?;
        bed.ctl(&new, &["models", "delete", &name, "--all", "--yes"])?;
        eventually("the deletion", async || {
            Ok(!copies.iter().any(|copy| copy.exists()))
        })
        .await?;
    }
    bed.has_passed = true;
    Ok(())
}

/// Upgrades a cluster whose processes have had the `ALLOW_ANONYMOUS` variables all along. No request may fail.
async fn roll_without_tokens(old: &Path) -> Result<()> {
    let mut bed = Testbed::start_with(TestbedOptions::default(), |bed| {
        bed.cluster
            .masters
            .iter_mut()
            .for_each(|master| master.set_program(old.join(MASTER)));
        bed.cluster
            .clients
            .iter_mut()
            .for_each(|client| client.set_program(old.join(CLIENT)));
        Ok(())
    })
    .await?;
    let model = Model::create(&bed.dir().join("model"), "m", &[(WEIGHTS, BLOCK_BYTES)])?;
    let source = bed.serve(&model.directory).await?.url.clone();
    let (http, node) = (bed.cluster.http.clone(), bed.cluster.nodes[0].clone());
    let jobs = format!("{}/api/v1/model-distribution/jobs", bed.url());
    let is_done = std::cell::Cell::new(false);
    let traffic = async {
        let mut created = 0;
        while !is_done.get() {
            let id = format!("job-{created}");
            let create = http
                .post(&jobs)
                .json(&model.request(&id, &source, &node, &[&node])?);
            for request in [create, http.get(format!("{jobs}/{id}"))] {
                let response = request.send().await?;
                ensure!(response.status().is_success(), "{id}: {}", response.text().await?);
            }
            created += 1;
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
        Ok(created)
    };
    let upgrade = async {
        for index in 0..3 {
            for program in [MASTER, CLIENT] {
                let process = match program {
                    MASTER => &mut bed.cluster.masters[index],
                    _ => &mut bed.cluster.clients[index],
                };
                process.terminate(DEADLINE).await?;
                process.set_program(binary_path(program)?);
                process.start()?;
                bed.cluster.wait_ready().await?;
            }
            bed.cluster.wait_client_ready(index).await?;
            let holdings = format!("{}/api/v1/holdings", bed.cluster.client_endpoints[index]);
            http.get(holdings).send().await?.error_for_status()?;
        }
        is_done.set(true);
        anyhow::Ok(())
    };
    let (created, ()) = tokio::try_join!(traffic, upgrade)?;
    println!("{created} jobs were created and read");
    bed.finish();
    Ok(())
}

/// Upgrades the masters with the cluster version held, and downgrades them again. Each step writes several snapshots.
async fn hold_and_return(bed: &mut Bed, old: &Path) -> Result<()> {
    let new = binary_path("")?;
    bed.create_tokens(old).await?;
    bed.ctl(old, &["token", "revoke", "revoked"])?;
    bed.pin(old, 1, 3).await?;
    let version = bed.cluster_version().await?;
    let hold = format!("--max-cluster-version={version}");
    let steps = [&new, old].map(|binaries| (0..3).map(move |index| (binaries, index)));
    for (number, (binaries, index)) in (2..).zip(steps.into_iter().flatten()) {
        let master = bed.process(MASTER, index);
        master.terminate(DEADLINE).await?;
        master.set_program(binaries.join(MASTER));
        master.args_mut().retain(|arg| *arg != hold);
        master.args_mut().extend((binaries == new).then(|| hold.clone()));
        master.start()?;
        bed.cluster.wait_ready().await?;
        bed.transfer(index + 1).await?;
        bed.pin(&new, number, 3).await?;
        bed.distribute(&format!("job-{number}"), &format!("job-{number}"), 0)
            .await?;
        bed.check_tokens(&new)?;
        ensure!(bed.cluster_version().await? == version, "the version rose");
        bed.wait_equal_digests().await?;
    }
    bed.ctl(old, &["pin", "rollback", PIN])?;
    bed.wait_links(6, 3).await?;
    bed.has_passed = true;
    Ok(())
}

async fn write_fixture(old: &Path, archive: &str) -> Result<()> {
    // The snapshot covers the first job, the tokens and the pin. The job `partial` exists only in the log.
    let options = ClusterOptions {
        masters: 1,
        clients: 2,
        node_ids: vec!["localhost:25001".into(), "localhost:25002".into()],
        master_args: vec!["--snapshot-every=56".into(), "--snapshot-keep=1".into()],
        ..ClusterOptions::default()
    };
    let mut bed = Bed::start(old, options).await?;
    // Use content that compresses well, and in which no two blocks are equal.
    for (id, first) in [("staged", 1), ("partial", 5)] {
        let content: Vec<_> = (0..4 * BLOCK_BYTES)
            .map(|at| (first + at / BLOCK_BYTES) as u8)
            .collect();
        fs::create_dir(bed.directory.join(id))?;
        fs::write(bed.directory.join(id).join(WEIGHTS), content)?;
    }
    bed.distribute("staged", "staged", 0).await?;
    bed.create_tokens(old).await?;
    bed.pin(old, 1, 1).await?;
    bed.pin(old, 2, 1).await?;
    bed.ctl(old, &["token", "revoke", "revoked"])?;
    bed.create_scoped_token(old)?;
    bed.ctl(old, &["nodes", "label", &bed.cluster.nodes[0], "pool=a"])?;
    bed.refuse("team-refused", 0).await?;
    let model = Model::create(&bed.directory.join("listed"), "listed", &[("config.json", 9)])?;
    let request =
        json!({"job_id": "listed", "source": model.directory, "selector": {"pool": "a"}, "weights": "auto"});
    bed.cluster.complete(&request, DEADLINE).await?;
    fs::write(bed.cluster.dir().join("listed.json"), request.to_string())?;
    bed.ctl(
        old,
        &[
            "token",
            "create",
            "lab",
            "--role=operate",
            "--team=lab",
            "--models=lab-*",
        ],
    )?;
    bed.ctl(old, &["team", "quota", "lab", "123456"])?;
    for (step, flag) in [(1, "--all"), (2, "--hold")] {
        let model = Model::create(
            &bed.directory.join(format!("trained-{step}")),
            "trained",
            &[("w.dat", 99)],
        )?;
        let (path, step) = (model.directory.to_string_lossy(), format!("--step={step}"));
        let args = [
            "push",
            &path,
            "--pin=trained",
            "--model-id=trained",
            "--watch",
            flag,
            "--max-reloading=1",
            &step,
        ];
        bed.ctl(old, &args)?;
    }
    bed.make_good(old, "trained").await?;
    bed.revoke_key(old, 7)?;
    bed.start_partial(2).await?;
    let dir = bed.cluster.dir().display().to_string();
    bed.ctl(
        old,
        &["cluster", "snapshot", "save", &format!("{dir}/backup.mcb")],
    )?;
    println!("{}", bed.ctl(old, &["cluster", "status", "--json"])?);
    let cluster = &mut bed.cluster;
    cluster
        .masters
        .iter_mut()
        .chain(&mut cluster.clients)
        .for_each(Process::kill);
    for entry in walkdir::WalkDir::new(&cluster.data_dirs[0]) {
        let path = entry?.into_path();
        ensure!(
            path.extension().is_none_or(|extension| extension != "sst"),
            "{} may be compressed, which a RocksDB built from source cannot read",
            path.display()
        );
    }
    let options = ["-czf", archive, "-C", &dir, "--format=posix", "--exclude=LOG*"];
    let content =
        "source backup.mcb master-1 client-0 client-1 reader.token revoked.token team.token listed.json";
    command(
        "tar",
        &Vec::from_iter(options.into_iter().chain(content.split(' '))),
        "",
    )?;
    bed.has_passed = true;
    Ok(())
}
