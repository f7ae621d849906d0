//! `mooncakectl push`, from a directory that no node may read.

use crate::{
    JOB,
    fleet::Fleet,
    lifecycle::{fetched_bytes, flip},
};
use anyhow::Result;
use mooncake_testbed::{
    Model,
    model::{final_directories, journaled_blocks, staging_directories},
    process::{Process, binary_path},
    weights::Weights,
};
use mooncake_testing::eventually;
use serde_json::Value;
use std::{fs, path::PathBuf};

pub(crate) const ACCEPTS: &str = "--allow-source=push://";
/// Flags of a node that takes several seconds to receive [`BYTES`].
const SLOW: &str = "--allow-source=push:// --download-limit=2MiB";
const BYTES: u64 = 16 << 20;

impl Fleet {
    /// Writes a directory that no node may read.
    pub(crate) fn checkpoint(&self, name: &str, weights: &Weights) -> Result<String> {
        let dir = self.cluster.dir().join("trainer").join(name);
        weights.write(&dir, 1)?;
        fs::write(dir.join("config.json"), "{}")?;
        Ok(dir.display().to_string())
    }

    /// Writes a model of incompressible bytes.
    fn noise(&self, name: &str) -> Result<Model> {
        Model::create(
            &self.cluster.dir().join("trainer").join(name),
            name,
            &[("w.bin", BYTES)],
        )
    }

    /// Starts `mooncakectl`. Its log has both of its outputs.
    pub(crate) fn background(&self, name: &str, command: &[&str]) -> Result<Process> {
        let mut args = vec![format!("--endpoint={}", self.cluster.endpoints.join(","))];
        args.extend(command.iter().map(|word| word.to_string()));
        let mut process = Process::new(self.cluster.dir(), name, binary_path("mooncakectl")?, args);
        process.start()?;
        Ok(process)
    }

    /// Starts a push to all nodes, and waits until its seed has journaled a quarter of the model. Returns the process
    /// and the seed.
    async fn push_partly(&self, model: &Model) -> Result<(Process, usize)> {
        let push = self.background("push", &["push", &model.directory.to_string_lossy(), "--all"])?;
        let seed = eventually("a node has a part", async || {
            let jobs = self.json("jobs list").await?;
            let seed = self
                .cluster
                .nodes
                .iter()
                .position(|node| jobs["jobs"][0]["seed_node_id"] == *node);
            let blocks = seed.and_then(|seed| journaled_blocks(&self.cluster.roots[seed]).ok());
            Ok(seed.filter(|_| blocks.is_some_and(|blocks| blocks.len() >= 16)))
        });
        Ok((push, seed.await?))
    }

    /// The nodes with a copy of the directory.
    fn holders(&self, dir: impl Into<PathBuf>) -> Vec<usize> {
        let (model, roots) = (Model::existing(&dir.into(), ""), &self.cluster.roots);
        let is_copy = |copy: &PathBuf| model.assert_equal(&copy.to_string_lossy()).is_ok();
        Vec::from_iter((0..roots.len()).filter(|node| final_directories(&roots[*node]).iter().any(is_copy)))
    }
}

fn share(pushed: &Value) -> f64 {
    pushed["sent_bytes"].as_f64().unwrap() / pushed["size_bytes"].as_f64().unwrap()
}

async fn succeeds(mut push: Process) -> Result<()> {
    anyhow::ensure!(push.wait_exit(JOB).await?.success(), "{}", push.log());
    Ok(())
}

#[tokio::test]
async fn a_pin_gets_compressed_weights_then_deltas_and_no_unchanged_file() -> Result<()> {
    let (fleet, first) = (
        Fleet::start(&[ACCEPTS, "", ""]).await?,
        Weights::synthetic(8 << 20),
    );
    let (v1, v2) = (
        fleet.checkpoint("v1", &first)?,
        fleet.checkpoint("v2", &first.step(0.01, 1))?,
    );
    fleet
        .fails(&format!("push {v1} --pin=chat"), 2, "there is no pin chat")
        .await?;
    let pushed = fleet.json(&format!("push {v1} --pin=chat --all --watch")).await?;
    assert!((0.6..0.72).contains(&share(&pushed)), "{pushed}");
    let pushed = fleet
        .json(&format!("push {v2} --pin=chat --base-dir={v1} --watch"))
        .await?;
    assert!(share(&pushed) < 0.05, "{pushed}");

    fs::write(format!("{v2}/config.json"), r#"{"a": 1}"#)?;
    let pushed = fleet.json(&format!("push {v2} --pin=chat --watch")).await?;
    assert!(pushed["sent_bytes"].as_u64() < Some(100), "{pushed}");
    let is_linked = |node| anyhow::Ok(fs::read(fleet.link(node).join("config.json"))?.len() > 2);
    for node in 0..3 {
        eventually("the link moves", async || Ok(is_linked(node)?.then_some(()))).await?;
    }
    assert_eq!(fleet.holders(&v2), [0, 1, 2]);
    let again = fleet.json(&format!("push {v2} --pin=chat --watch")).await?;
    assert_eq!(
        (&again["sent_bytes"], &again["model_ref"]),
        (&0.into(), &pushed["model_ref"])
    );
    Ok(())
}

#[tokio::test]
async fn push_succeeds_if_the_node_lacks_the_delta_base_or_has_a_damaged_one() -> Result<()> {
    let (fleet, first) = (Fleet::start(&[ACCEPTS]).await?, Weights::synthetic(4 << 20));
    let second = first.clone().step(0.01, 1);
    let (v1, v2) = (fleet.checkpoint("v1", &first)?, fleet.checkpoint("v2", &second)?);
    assert!(share(&fleet.json(&format!("push {v2} --all --base-dir={v1}")).await?) > 0.6);
    flip(
        &final_directories(&fleet.cluster.roots[0])[0].join("model.safetensors"),
        1 << 20,
    )?;
    let v3 = fleet.checkpoint("v3", &second.step(0.01, 1))?;
    fleet.ok(&format!("push {v3} --all --base-dir={v2}")).await?;
    assert_eq!(fleet.holders(v3), [0]);
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn successful_push_has_two_copies_and_a_lost_one_is_replaced() -> Result<()> {
    let mut fleet = Fleet::start(&[ACCEPTS, "", ""]).await?;
    let model = fleet.noise("m")?;
    let pushed = fleet
        .json(&format!("push {} --to=n0:1", model.directory.display()))
        .await?;
    let holders = fleet.holders(&model.directory);
    assert_eq!((&pushed["copies"], holders.len(), holders[0]), (&2.into(), 2, 0));
    let (reason, _) = fleet
        .explain(pushed["model_ref"]["model_id"].as_str().unwrap(), 0)
        .await?;
    assert!(reason.contains("requested by job push-"), "{reason}");
    fleet.destroy(holders[1]).await?;
    eventually("the third node has it", async || {
        Ok((fleet.holders(&model.directory).len() == 2).then_some(()))
    })
    .await
}

#[tokio::test]
async fn push_fails_without_space_for_a_second_copy() -> Result<()> {
    let fleet = Fleet::start(&[ACCEPTS, crate::fleet::FITS_ONE]).await?;
    let push = format!("push {} --to=n0:1", fleet.noise("m")?.directory.display());
    fleet.fails(&push, 1, "only one node has").await
}

#[tokio::test]
async fn a_push_resumes_after_it_is_killed() -> Result<()> {
    let fleet = Fleet::start(&[SLOW, SLOW]).await?;
    let model = fleet.noise("m")?;
    fleet.push_partly(&model).await?.0.kill();
    let jobs = fleet.json("jobs list").await?;
    let show = format!("jobs get {}", jobs["jobs"][0]["job_id"].as_str().unwrap());
    eventually("the job names what it waits for", async || {
        Ok(fleet
            .ok(&show)
            .await?
            .contains("push this version again")
            .then_some(()))
    })
    .await?;
    let pushed = fleet
        .json(&format!("push {} --all --watch", model.directory.display()))
        .await?;
    assert!(share(&pushed) <= 0.76, "{pushed}");
    assert_eq!(fleet.holders(&model.directory), [0, 1]);
    Ok(())
}

#[tokio::test]
async fn a_push_outlives_a_restart_of_its_seed_and_the_leaders_death() -> Result<()> {
    let mut fleet = Fleet::launch(3, "", &[SLOW, ""]).await?;
    let model = fleet.noise("m")?;
    let (push, seed) = fleet.push_partly(&model).await?;
    let leader = fleet.cluster.leader().await?;
    fleet.cluster.masters[leader].kill();
    fleet.cluster.clients[seed].kill();
    fleet.join(seed, SLOW).await?;
    succeeds(push).await?;
    assert_eq!(fleet.holders(&model.directory), [0, 1]);
    assert!(fetched_bytes(&fleet.cluster, seed).await? <= BYTES * 3 / 4);
    Ok(())
}

#[tokio::test]
async fn another_node_takes_over_from_a_seed_that_stays_dead() -> Result<()> {
    let mut fleet = Fleet::launch(1, crate::fleet::SHORT_GRACE, &[SLOW; 3]).await?;
    let model = fleet.noise("m")?;
    let (push, seed) = fleet.push_partly(&model).await?;
    fleet.cluster.clients[seed].kill();
    succeeds(push).await?;
    assert_eq!(fleet.holders(&model.directory).len(), 2);
    Ok(())
}

#[tokio::test]
async fn a_file_that_changes_fails_the_push_even_if_its_time_does_not() -> Result<()> {
    for keeps_time in [false, true] {
        let fleet = Fleet::start(&["--allow-source=push:// --download-limit=16MiB"]).await?;
        // The model is larger than the data that an upload has in flight.
        let model = Model::create(
            &fleet.cluster.dir().join("trainer/m"),
            "m",
            &[("w.bin", 6 * BYTES)],
        )?;
        let (mut push, _) = fleet.push_partly(&model).await?;
        push.freeze()?;
        let file = fs::File::options()
            .write(true)
            .open(model.directory.join("w.bin"))?;
        let modified = file.metadata()?.modified()?;
        std::os::unix::fs::FileExt::write_all_at(&file, b"changed", 6 * BYTES - 9)?;
        if keeps_time {
            file.set_modified(modified)?;
        }
        push.thaw()?;
        assert!(!push.wait_exit(JOB).await?.success());
        assert!(
            push.log()
                .contains(["changed during the push", "sha256"][usize::from(keeps_time)]),
            "{}",
            push.log()
        );
        assert!(final_directories(&fleet.cluster.roots[0]).is_empty());
    }
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn an_abandoned_push_frees_its_space_on_every_node() -> Result<()> {
    let mut fleet = Fleet::launch(1, "--no-progress-s=5", &[SLOW, ""]).await?;
    fleet.push_partly(&fleet.noise("m")?).await?.0.kill();
    fleet.until("models", "/models/0", Value::Null).await?;
    let is_empty = || {
        fleet
            .cluster
            .roots
            .iter()
            .all(|root| staging_directories(root).is_empty())
    };
    eventually("no node has a part", async || Ok(is_empty().then_some(()))).await
}

#[tokio::test]
async fn push_accepts_the_nodes_certificate_at_any_address_but_refuses_a_masters() -> Result<()> {
    let options = mooncake_testbed::ClusterOptions {
        masters: 1,
        clients: 1,
        ..mooncake_testbed::ClusterOptions::calm()
    };
    let mut fleet = Fleet::prepare(options).await?;
    fleet.cluster.secure()?;
    fleet.start_masters().await?;
    // The node's certificate does not name the node's address, as is usual for a Kubernetes pod.
    let identity = mooncake_tls::Identity::Node(fleet.cluster.nodes[0].clone());
    fleet
        .cluster
        .security()
        .unwrap()
        .issue(&identity, "elsewhere.example")?;
    fleet.join(0, ACCEPTS).await?;
    fleet
        .ok(&format!("push {} --all", fleet.noise("m")?.directory.display()))
        .await?;

    let listener = tokio::net::TcpListener::bind("127.0.0.2:0").await?;
    let (url, master) = (
        format!("--push-url=https://{}", listener.local_addr()?),
        fleet.cluster.http_address(0).to_owned(),
    );
    tokio::spawn(async move {
        while let Ok((mut near, _)) = listener.accept().await {
            let mut far = tokio::net::TcpStream::connect(&master).await?;
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut near, &mut far).await });
        }
        anyhow::Ok(())
    });
    fleet.stop(0).await?;
    fleet.join(0, &format!("{ACCEPTS} {url}")).await?;
    fleet
        .fails(
            &format!("push {} --all", fleet.noise("next")?.directory.display()),
            2,
            "cannot trust",
        )
        .await
}

#[tokio::test]
async fn push_is_refused_before_upload_if_no_node_allows_it_or_the_weights_are_invalid() -> Result<()> {
    let mut fleet = Fleet::start(&[""]).await?;
    let dir = fleet.checkpoint("m", &Weights::synthetic(1 << 20))?;
    fleet
        .fails(
            &format!("distribute {dir} --all --dry-run"),
            0,
            "mooncakectl push",
        )
        .await?;
    fleet
        .fails(&format!("distribute {dir} --all --watch"), 1, "mooncakectl push")
        .await?;
    let (code, _, errors) = fleet.ctl(&format!("push {dir} --all")).await?;
    assert!(code != 0 && errors.contains("--allow-source push://"), "{errors}");
    fleet.join(1, ACCEPTS).await?;
    fleet
        .ok(&format!("push {dir} --pin=chat --all --dry-run"))
        .await?;
    fs::File::options()
        .write(true)
        .open(format!("{dir}/model.safetensors"))?
        .set_len(9000)?;
    fleet
        .fails(&format!("push {dir} --pin=chat --all"), 2, "incomplete")
        .await?;
    for header in [
        r#"{}"#,
        r#"{"a":{"dtype":"F32","shape":[0],"data_offsets":[0,0]}}"#,
    ] {
        fs::write(
            format!("{dir}/model.safetensors"),
            [&(header.len() as u64).to_le_bytes(), header.as_bytes()].concat(),
        )?;
        fleet
            .fails(&format!("push {dir} --pin=chat --all"), 2, "tensors are empty")
            .await?;
    }
    assert_eq!(fleet.json("pin list").await?["pins"], Value::Array(Vec::new()));
    assert_eq!(fetched_bytes(&fleet.cluster, 1).await?, 0);
    Ok(())
}

#[tokio::test]
#[ignore = "slow"]
async fn repeated_pushes_succeed_in_stores_that_fit_only_four_versions() -> Result<()> {
    let flags = format!("{ACCEPTS} --max-store-size=4400KiB --evict");
    let (fleet, mut weights) = (
        Fleet::start(&[flags.as_str(); 2]).await?,
        Weights::synthetic(1 << 20),
    );
    for step in 0..12 {
        weights = weights.step(0.01, 1);
        let dir = fleet.checkpoint(&step.to_string(), &weights)?;
        fleet.ok(&format!("push {dir} --pin=chat --all --watch")).await?;
        assert_eq!(fleet.holders(dir), [0, 1]);
    }
    assert!(final_directories(&fleet.cluster.roots[0]).len() <= 4);
    Ok(())
}

#[tokio::test]
async fn a_push_goes_to_the_pins_own_nodes_and_succeeds_although_they_are_full() -> Result<()> {
    let fleet = Fleet::start(&[ACCEPTS, "", "--label=pool=a --max-store-size=1500KiB"]).await?;
    let next = || fleet.checkpoint("next", &Weights::synthetic(1 << 20));
    fleet
        .ok(&format!(
            "push {} --pin=chat --selector=pool=a --count=1 --watch",
            next()?
        ))
        .await?;
    let pushed = fleet
        .json(&format!("push {} --pin=chat --count=1", next()?))
        .await?;
    let job = fleet
        .json(&format!("jobs get {}", pushed["job_id"].as_str().unwrap()))
        .await?;
    let nodes = job["placements"]
        .as_array()
        .unwrap()
        .iter()
        .map(|it| &it["node_id"]);
    assert!(
        nodes.clone().any(|node| node == "n2:1") && nodes.count() == 2,
        "{job:#}"
    );
    assert_eq!(
        fleet.json("pin get chat").await?["pending"]["model_ref"],
        pushed["model_ref"]
    );
    Ok(())
}

#[tokio::test]
async fn push_waiting_for_a_second_replica_exits_when_a_later_push_replaces_its_version() -> Result<()> {
    let fleet = Fleet::start(&[ACCEPTS, crate::fleet::FITS_ONE]).await?;
    let (large, small) = (
        fleet.noise("large")?,
        fleet.checkpoint("small", &Weights::synthetic(1000))?,
    );
    let mut first = fleet.background(
        "first",
        &[
            "push",
            &large.directory.to_string_lossy(),
            "--pin=chat",
            "--to=n0:1",
            "--keep=1",
        ],
    )?;
    eventually("the pin exists", async || Ok(fleet.ok("pin get chat").await.ok())).await?;
    fleet.ok(&format!("push {small} --pin=chat --watch")).await?;
    first.wait_exit(JOB).await.map(drop)
}

#[tokio::test]
#[ignore = "slow"]
async fn only_a_rollback_or_a_later_version_supersedes_a_push() -> Result<()> {
    let fleet = Fleet::start(&[SLOW]).await?;
    let small = |step: u64| fleet.checkpoint(&format!("checkpoint-{step}"), &Weights::synthetic(64 << 10));
    let step = async || anyhow::Ok(fleet.json("pin get chat").await?["versions"][0]["step"].clone());
    fleet
        .ok(&format!("push {} --pin=chat --all --keep=4 --watch", small(1)?))
        .await?;
    for (slow_step, meanwhile, expected) in [
        (100, format!("push {} --pin=chat --watch", small(200)?), 200),
        (300, "pin rollback chat --to-step=1".into(), 1),
        (400, "pin update chat pin://chat --keep=3".into(), 400),
    ] {
        let slow = fleet.checkpoint(&format!("checkpoint-{slow_step}"), &Weights::synthetic(16 << 20))?;
        let mut push = fleet.background(
            &format!("push-{slow_step}"),
            &["push", &slow, "--pin=chat", "--watch"],
        )?;
        eventually("the push has begun", async || {
            let jobs = fleet.json("jobs list").await?;
            Ok((jobs["jobs"][0]["status"] == "seeding").then_some(()))
        })
        .await?;
        push.freeze()?;
        fleet.ok(&meanwhile).await?;
        push.thaw()?;
        anyhow::ensure!(push.wait_exit(JOB).await?.success(), "{}", push.log());
        assert_eq!(
            (step().await?, push.log().contains("superseded")),
            (expected.into(), expected != slow_step)
        );
    }
    fleet.ok("pin create copy pin://chat --all").await?;
    assert_eq!(fleet.json("pin get copy").await?["versions"][0]["step"], 400);
    fleet
        .fails("pin rollback chat --to-step=7", 2, "400, 1, 200")
        .await
}

#[tokio::test]
async fn push_sends_only_the_final_model_and_picks_a_reachable_node() -> Result<()> {
    let hidden = format!(
        "{ACCEPTS} --label=pool=a --push-url=http://{}",
        mooncake_testbed::cluster::loopback()
    );
    let fleet = Fleet::start(&[&hidden, ACCEPTS]).await?;
    let output = fleet.checkpoint("out", &Weights::synthetic(1 << 20))?;
    fleet.checkpoint("out/checkpoint-5", &Weights::synthetic(1 << 20))?;
    let pushed = fleet
        .json(&format!("push {output} --pin=chat --selector=pool=a --watch"))
        .await?;
    assert!(pushed["size_bytes"].as_u64() < Some(3 << 19), "{pushed}");

    fleet
        .ok(&format!("push {output} --pin=chat --all --keep-targets"))
        .await?;
    assert_eq!(
        fleet.json("pin get chat").await?["settings"]["selector"]["pool"],
        "a"
    );
    let adapter = Model::create(
        &fleet.sources.join("adapter"),
        "a",
        &[("adapter_model.bin", 1 << 20)],
    )?;
    fleet
        .fails(
            &format!("push {} --pin=chat", adapter.directory.display()),
            2,
            "only an adapter",
        )
        .await
}

#[tokio::test]
async fn push_error_names_the_body_limit_of_a_proxy() -> Result<()> {
    let refuse = async |_: axum::body::Bytes| axum::http::StatusCode::PAYLOAD_TOO_LARGE;
    let (url, _proxy) = crate::sources::serve(axum::Router::new().fallback(refuse)).await?;
    let fleet = Fleet::start(&[&format!("{ACCEPTS} --push-url={url}")]).await?;
    let model = fleet.checkpoint("m", &Weights::synthetic(1 << 20))?;
    fleet.fails(&format!("push {model} --all"), 2, "5 MiB").await
}

#[tokio::test]
async fn push_refuses_a_badly_saved_checkpoint_only_if_the_defect_is_new() -> Result<()> {
    let fleet = Fleet::start(&[ACCEPTS]).await?;
    let [whole, first, second] = ["whole", "first", "second"]
        .map(|name| fleet.checkpoint(name, &Weights::synthetic(1 << 20)).unwrap());
    for dir in [&first, &second] {
        let mut files = fs::read_dir(dir)?.flatten().map(|entry| entry.path());
        let weights = files.find(|path| path.extension().is_some_and(|it| it == "safetensors"));
        fs::rename(weights.unwrap(), format!("{dir}/model.safetensors"))?;
        let index = r#"{"weight_map": {"a": "model-00001-of-00002.safetensors"}}"#;
        fs::write(format!("{dir}/model.safetensors.index.json"), index)?;
    }
    for arguments in [&first, &first, &format!("{second} --base-dir={first}")] {
        fleet
            .ok(&format!("push {arguments} --pin=chat --all --watch"))
            .await?;
    }
    fleet
        .ok(&format!("push {whole} --pin=other --all --watch"))
        .await?;
    fleet
        .fails(
            &format!("push {first} --pin=other --base-dir={whole}"),
            2,
            "Remove that index",
        )
        .await
}

#[tokio::test]
async fn a_pushed_pin_keeps_its_steps_in_the_history_and_its_origin_in_a_pin_file() -> Result<()> {
    let fleet = Fleet::start(&[ACCEPTS]).await?;
    for step in 1..=2 {
        let dir = fleet.checkpoint(&format!("step_{step}"), &Weights::synthetic(64 << 10))?;
        fleet
            .ok(&format!(
                "push {dir} --pin=chat --all --keep=1 --max-reloading=1 --watch"
            ))
            .await?;
    }
    let history = fleet.json("pin history chat").await?;
    assert_eq!(history["events"].as_array().unwrap().last().unwrap()["step"], 1);

    let file = fleet.cluster.dir().join("pins.yaml");
    fs::write(
        &file,
        "pins: [{name: chat, source: 'pin://chat', all: true, max_reloading: 100%}]",
    )?;
    let apply = format!("apply -f {}", file.display());
    for change in [
        "keep would change from 1 to 2",
        r#"max_reloading would become "100%""#,
    ] {
        fleet.fails(&format!("{apply} --dry-run"), 0, change).await?;
    }
    fleet.ok(&apply).await?;
    assert!(fleet.ok("pin get chat").await?.contains("from push://"));
    Ok(())
}
