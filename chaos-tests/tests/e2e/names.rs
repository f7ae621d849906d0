//! A branch or tag resolves to the same commit on every node, and a node serves all staged files of a commit together.

mod cache;
mod formats;
mod locks;
mod manifests;
mod outages;
mod parts;
mod prune;
mod pulls;
mod restores;
pub(crate) mod upstream;

use crate::{fleet::Fleet, sources::serve};
use anyhow::{Result, ensure};
use mooncake_testbed::{ClusterOptions, cluster::loopback};
use mooncake_testing::eventually;
use parking_lot::Mutex;
use serde_json::Value;
use std::{fs, path::PathBuf, sync::Arc};
use upstream::{REPO, Upstream};

const PULLS: &str = "--hub-pull-through";
const MODEL: &str = "config.json model.safetensors";

/// A fleet whose nodes have a hub endpoint and a hub cache, and may read an [`Upstream`].
struct Hubs {
    fleet: Fleet,
    upstream: Arc<Mutex<Upstream>>,
    upstream_url: String,
    urls: Vec<String>,
    _server: Box<dyn Send + Sync>,
}

impl Hubs {
    async fn start(masters: usize, nodes: &[&str]) -> Result<Self> {
        Self::start_with(masters, &[], nodes).await
    }

    async fn start_with(masters: usize, master_args: &[&str], nodes: &[&str]) -> Result<Self> {
        let upstream = Arc::<Mutex<Upstream>>::default();
        let (url, server) = serve(
            axum::Router::new()
                .fallback(upstream::respond)
                .with_state(upstream.clone()),
        )
        .await?;
        let mut fleet = Fleet::prepare(ClusterOptions {
            masters,
            master_args: master_args.iter().map(|arg| arg.to_string()).collect(),
            clients: nodes.len(),
            node_ids: (0..nodes.len()).map(|node| format!("n{node}:1")).collect(),
            allow_sources: vec!["hf://".into(), url.clone()],
            ..ClusterOptions::calm()
        })
        .await?;
        fleet.start_masters().await?;
        let mut urls = Vec::new();
        for (node, flags) in nodes.iter().enumerate() {
            let (client, address) = (&mut fleet.cluster.clients[node], loopback());
            client.set_env("HF_ENDPOINT", &url);
            let flags = format!("--hub-address={address} --hub-cache {flags}");
            client
                .args_mut()
                .extend(flags.split_whitespace().map(String::from));
            fleet.join(node, "").await?;
            urls.push(format!("http://{address}"));
        }
        Ok(Self {
            fleet,
            upstream,
            upstream_url: url,
            urls,
            _server: Box::new(server),
        })
    }

    fn push(&self, name: &str, paths: &str) -> String {
        self.upstream.lock().push(name, paths)
    }

    async fn get(&self, node: usize, path: &str) -> Result<reqwest::Response> {
        Ok(self
            .fleet
            .cluster
            .http
            .get(format!("{}/{path}", self.urls[node]))
            .send()
            .await?)
    }

    async fn json(&self, node: usize, path: &str) -> Result<Value> {
        Ok(self
            .get(node, &format!("api/models/{path}"))
            .await?
            .json()
            .await?)
    }

    /// Waits until the node resolves the revision to the commit.
    async fn expect(&self, node: usize, revision: &str, commit: &str) -> Result<()> {
        eventually(&format!("{revision} is {commit} on node {node}"), async || {
            let info = self.json(node, &format!("{REPO}/revision/{revision}")).await?;
            Ok((info["sha"] == commit).then_some(()))
        })
        .await
    }

    /// Downloads a file, which must be that of the commit.
    async fn download(&self, node: usize, revision: &str, path: &str, commit: &str) -> Result<()> {
        let response = self
            .get(node, &format!("{REPO}/resolve/{revision}/{path}"))
            .await?;
        ensure!(
            response.status() == 200,
            "{revision}/{path} on node {node}: {}",
            response.text().await?
        );
        ensure!(response.headers()["x-repo-commit"] == commit);
        let body = response.bytes().await?;
        ensure!(body == self.upstream.lock().file(commit, path), "{path} differs");
        Ok(())
    }

    async fn listed(&self, node: usize) -> Result<String> {
        let tree = self.json(node, &format!("{REPO}/tree/main")).await?;
        let paths = tree
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|entry| entry["path"].as_str());
        Ok(Vec::from_iter(paths).join(" "))
    }

    fn cache(&self, node: usize) -> PathBuf {
        self.fleet.cluster.roots[node].join(".hub-cache/models--Org--m")
    }

    /// Waits until an engine that is offline finds the commit's file under this revision.
    async fn cached(&self, node: usize, revision: &str, path: &str, commit: &str) -> Result<PathBuf> {
        eventually(&format!("the cache has {revision}/{path}"), async || {
            let named = fs::read_to_string(self.cache(node).join("refs").join(revision));
            let file = self
                .cache(node)
                .join("snapshots")
                .join(named.unwrap_or(revision.into()))
                .join(path);
            Ok((fs::read(&file).ok() == Some(self.upstream.lock().file(commit, path))).then_some(file))
        })
        .await
    }
}

#[tokio::test]
async fn branch_or_tag_moves_to_a_new_commit_only_when_a_request_names_it() -> Result<()> {
    let hubs = Hubs::start(1, &["", ""]).await?;
    let (fleet, old) = (&hubs.fleet, hubs.push("main", MODEL));
    fleet.ok("distribute hf://Org/m --to=n0:1 --watch").await?;
    let (main, tag) = (hubs.push("main", MODEL), hubs.push("v9", MODEL));
    fleet.ok("distribute hf://org/m --to=n1:1 --watch").await?;
    fleet
        .ok("pin create chat hf://Org/m@v9 --to=n1:1 --watch")
        .await?;
    hubs.upstream.lock().is_down = true;
    hubs.expect(0, "main", &old).await?;
    assert_eq!(hubs.get(0, "Org/m/resolve/v9/config.json").await?.status(), 404);

    fleet.ok("nodes drain n0:1 --watch").await?;
    hubs.expect(1, &old[..7], &old).await?;
    for (revision, commit) in [("main", &main), ("v9", &tag)] {
        hubs.download(1, revision, "model.safetensors", commit).await?;
        hubs.cached(1, revision, "model.safetensors", commit).await?;
    }
    let refs = fleet.json("models refs ORG/M").await?;
    assert_eq!(
        [0, 1].map(|at| refs["models"][0]["refs"][at]["commit"].clone()),
        [&*main, &*tag]
    );
    assert_eq!(
        hubs.json(1, "ORG/M/refs").await?["branches"][0]["targetCommit"],
        *main
    );

    fleet
        .ok(&format!("models delete org/m@{main} --all --yes"))
        .await?;
    hubs.expect(1, "main", &old).await
}

#[tokio::test]
async fn failed_job_does_not_move_main_and_a_node_resolves_main_without_masters() -> Result<()> {
    let mut hubs = Hubs::start(1, &[""]).await?;
    let (r1, r2) = (
        hubs.fleet.stage("m@r1", &[0]).await?,
        hubs.fleet.stage("m@r2", &[0]).await?,
    );
    hubs.fleet.ok(&format!("distribute {r1} --all --watch")).await?;
    let (r3, url) = (hubs.fleet.version("m@r3")?, &hubs.fleet.source.url);
    let broken = format!("distribute {r3} --url-prefix={url}/absent --all --max-attempts=1 --watch");
    hubs.fleet.fails(&broken, 1, "absent").await?;
    assert!(hubs.fleet.ok("models refs m").await?.contains(" r1"));
    let wait = format!(
        "wait m --max-wait=0 --root={}",
        hubs.fleet.cluster.roots[0].display()
    );
    let policy = hubs.fleet.cluster.roots[0].join(".mooncake/private/policy");
    eventually("the names are stored", async || {
        Ok(fs::read(&policy)?.windows(4).position(|text| text == b"m@r3"))
    })
    .await?;

    hubs.fleet.cluster.masters[0].kill();
    crate::hub::restart(&mut hubs.fleet.cluster, 0).await?;
    let main = PathBuf::from(hubs.fleet.ok(&wait).await?.trim());
    assert!(r1.is_in(&main) && !r2.is_in(&main));
    Ok(())
}

#[tokio::test]
async fn branch_of_a_failed_job_moves_on_retry_but_not_when_its_commit_is_distributed_by_id() -> Result<()> {
    let hubs = Hubs::start(1, &["--max-store-size=5MiB"]).await?;
    let (fleet, old) = (&hubs.fleet, hubs.push("main", MODEL));
    fleet.ok("distribute hf://Org/m --all --watch").await?;
    for is_retried in [false, true] {
        let filler = hubs.push("filler", MODEL);
        fleet.ok("distribute hf://Org/m@filler --all --watch").await?;
        let new = hubs.push("main", MODEL);
        let job = format!("distribute hf://Org/m --all --watch --max-attempts=1 --job-id={is_retried}");
        fleet.fails(&job, 1, "not enough space").await?;
        fleet
            .ok(&format!("models delete Org/m@{filler} --all --yes"))
            .await?;
        match is_retried {
            true => fleet.ok("jobs retry true --watch").await?,
            false => {
                fleet
                    .ok(&format!("distribute hf://Org/m@{new} --all --watch"))
                    .await?
            }
        };
        let refs = fleet.json("models refs Org/m").await?;
        assert_eq!(
            refs["models"][0]["refs"][0]["commit"],
            *if is_retried { &new } else { &old }
        );
        fleet
            .ok(&format!("models delete Org/m@{new} --all --yes"))
            .await?;
    }
    Ok(())
}

#[tokio::test]
async fn rename_merges_two_repositories_and_reusing_the_old_name_separates_them() -> Result<()> {
    let hubs = Hubs::start(1, &[""]).await?;
    let (fleet, first) = (&hubs.fleet, hubs.push("main", MODEL));
    let other_is = async |commit: &str| {
        eventually("Org/other has moved", async || {
            Ok((hubs.json(0, "Org/other").await?["sha"] == commit).then_some(()))
        })
        .await
    };
    fleet.ok("pin create chat hf://Org/other --all --watch").await?;
    hubs.upstream.lock().redirects_other = true;
    let renamed = hubs.push("main", MODEL);
    fleet.ok("pin update chat hf://Org/other --watch").await?;
    hubs.expect(0, "main", &renamed).await?;
    hubs.expect(0, &first, &first).await?;
    let latest = hubs.push("main", MODEL);
    fleet.ok("distribute hf://-/former --all --watch").await?;
    other_is(&latest).await?;

    hubs.upstream.lock().redirects_other = false;
    let unrelated = hubs.push("main", MODEL);
    fleet.ok("distribute hf://Org/other --all --watch").await?;
    other_is(&unrelated).await?;
    let repositories = fleet.json("models refs").await?;
    assert_eq!(
        repositories["models"].as_array().map(Vec::len),
        Some(2),
        "{repositories}"
    );
    hubs.download(0, "main", "model.safetensors", &latest).await?;
    hubs.cached(0, "main", "model.safetensors", &latest)
        .await
        .map(drop)
}

#[tokio::test]
async fn a_subset_without_weights_does_not_displace_a_complete_main() -> Result<()> {
    let hubs = Hubs::start(1, &[""]).await?;
    let (fleet, pinned) = (&hubs.fleet, hubs.push("main", MODEL));
    fleet.ok("pin create chat hf://Org/m --all --watch").await?;
    let new = hubs.push("main", MODEL);
    fleet
        .ok("distribute hf://Org/m --include=*.json --all --watch")
        .await?;
    hubs.cached(0, &new, "config.json", &new).await?;
    hubs.download(0, "main", "model.safetensors", &pinned).await?;
    hubs.cached(0, "main", "model.safetensors", &pinned)
        .await
        .map(drop)
}

#[tokio::test]
async fn node_still_serves_branches_and_tags_that_a_restored_backup_lacks() -> Result<()> {
    let mut hubs = Hubs::start(1, &[""]).await?;
    let backup = hubs.fleet.cluster.dir().join("backup.mcb");
    hubs.fleet
        .ok(&format!("cluster snapshot save {}", backup.display()))
        .await?;
    let (main, tag) = (hubs.push("main", MODEL), hubs.push("v0", MODEL));
    hubs.fleet.ok("distribute hf://Org/m --all --watch").await?;
    hubs.fleet.ok("distribute hf://Org/m@v0 --all --watch").await?;
    hubs.expect(0, "v0", &tag).await?;
    hubs.fleet.cluster.masters[0].kill();
    hubs.fleet.restore(&backup).await?;
    hubs.fleet.start_masters().await?;
    eventually("the copies are recorded again", async || {
        let models = hubs.fleet.json("models list").await?;
        Ok(models["models"].get(1).map(drop))
    })
    .await?;
    hubs.download(0, "main", "config.json", &main).await?;
    hubs.download(0, "v0", "config.json", &tag).await
}

#[tokio::test]
async fn file_subsets_of_a_commit_are_served_together_and_clients_cache_no_partial_listing() -> Result<()> {
    let hubs = Hubs::start(1, &[""]).await?;
    let (fleet, commit) = (
        &hubs.fleet,
        hubs.push("main", "config.json m-F16.gguf m-Q4_K_M.gguf m-Q8_0.gguf"),
    );
    fleet
        .ok("distribute hf://Org/m --include=*.json --all --watch")
        .await?;
    assert_eq!(
        hubs.listed(0).await?.split(' ').count(),
        4,
        "a download without weights must fail"
    );
    fleet
        .ok("pin create small hf://Org/m --weights=auto --all --watch")
        .await?;
    let remembers = async |path: &str| {
        let response = hubs.get(0, &format!("Org/m/resolve/main/{path}")).await?;
        ensure!(response.headers()["x-error-code"] == "EntryNotFound");
        Ok(response.headers().contains_key("x-repo-commit"))
    };
    assert!(!remembers("m-Q8_0.gguf").await? && remembers("absent.json").await?);

    // The library keeps one cache for both downloads.
    let (home, expected) = (tempfile::tempdir()?, tempfile::tempdir()?);
    let environment = [
        ("HF_ENDPOINT", &*hubs.urls[0]),
        ("HF_HOME", home.path().to_str().unwrap()),
    ];
    let download = async |paths: &[&str]| {
        for path in paths {
            fs::write(
                expected.path().join(path),
                hubs.upstream.lock().file(&commit, path),
            )?;
        }
        crate::hub::engine(&environment, "download", REPO, expected.path()).await
    };
    download(&["config.json", "m-Q4_K_M.gguf"]).await?;
    fleet
        .ok("pin create large hf://Org/m --weights=gguf:q8_0 --all --watch")
        .await?;
    download(&["m-Q8_0.gguf"]).await?;
    for path in ["m-Q4_K_M.gguf", "m-Q8_0.gguf"] {
        hubs.download(0, &commit, path, &commit).await?;
        hubs.cached(0, &commit, path, &commit).await?;
    }
    assert_eq!(hubs.json(0, REPO).await?["pipeline_tag"], "text-generation");

    // An earlier release served each subset under an id of its own.
    let models = fleet.json("models list").await?;
    let own_id = &models["models"][0]["root"].as_str().unwrap()[..40];
    hubs.expect(0, own_id, own_id).await
}

#[tokio::test]
async fn commands_accept_a_version_name_in_every_form_that_the_cli_prints() -> Result<()> {
    let hubs = Hubs::start(1, &[""]).await?;
    let (fleet, old) = (&hubs.fleet, hubs.push("v1", MODEL));
    hubs.push("v2", MODEL);
    fleet.ok("pin create chat hf://Org/m@v1 --all --watch").await?;
    fleet.ok("pin update chat hf://Org/m@v2 --watch").await?;
    hubs.expect(0, "v1", &old).await?;
    let root = fleet.cluster.roots[0].display().to_string();
    for name in [
        format!("huggingface/Org/m@{old} (safetensors)"),
        format!("Org/m@{old} (huggingface, safetensors)"),
        format!("org/M@{}", &old[..12]),
        "hf://Org/m@v1".into(),
    ] {
        for command in [
            ["models", "get", &name].as_slice(),
            &["wait", &name, "--max-wait=0", "--root", &root],
            &["jobs", "list", "--model-id", &name],
            &["models", "refs", &name],
            &["pin", "rollback", "chat", "--to-revision", &name],
        ] {
            let (code, out, err) = fleet.cluster.ctl(&[0], command).await?;
            assert!(code == 0 && out.contains(&old[..7]), "{command:?}: {out}{err}");
        }
    }
    Ok(())
}

#[tokio::test]
async fn version_label_resolves_to_the_whole_commit_rather_than_a_file_subset_of_it() -> Result<()> {
    let hubs = Hubs::start(1, &[""]).await?;
    let (fleet, commit) = (
        &hubs.fleet,
        hubs.push("main", &format!("{MODEL} pytorch_model.bin")),
    );
    fleet.ok("pin create chat hf://Org/m --all --watch").await?;
    fleet
        .ok("pin update chat hf://Org/m --weights=auto --watch")
        .await?;
    let label = format!("Org/m@main ({commit:.7})");
    let rollback = ["pin", "rollback", "chat", "--to-revision", &label];
    for (command, note) in [
        (&["models", "get", &label][..], ""),
        (&rollback, ""),
        (&rollback, "already current"),
    ] {
        let (code, out, err) = fleet.cluster.ctl(&[0], command).await?;
        assert!(code == 0 && err.contains(note), "{command:?}: {out}{err}");
    }
    Ok(())
}

#[tokio::test]
async fn cli_warns_of_weights_in_two_formats_and_of_a_pin_update_that_drops_file_filters() -> Result<()> {
    let hubs = Hubs::start(1, &[""]).await?;
    let (fleet, files) = (&hubs.fleet, format!("{MODEL} pytorch_model.bin"));
    hubs.push("main", &files);
    fleet
        .fails(
            "distribute hf://Org/m --all --dry-run",
            0,
            "2.0 MiB of 4.0 MiB are duplicate",
        )
        .await?;
    fleet
        .fails(
            "distribute hf://Org/m --all --weights=onnx",
            2,
            "has only pytorch, safetensors",
        )
        .await?;
    fleet
        .ok("pin create chat hf://Org/m --weights=auto --all --watch")
        .await?;
    assert_eq!(hubs.listed(0).await?, MODEL);
    hubs.push("main", &files);
    let (.., warnings) = fleet
        .ctl("pin update chat hf://Org/m --weights=pytorch --dry-run")
        .await?;
    assert!(
        warnings.lines().count() == 1
            && warnings.contains(r#""model.safetensors" (2.0 MiB): kept pytorch_model.bin"#),
        "{warnings}"
    );
    fleet
        .fails("pin update chat hf://Org/m --dry-run", 0, "(--weights auto)")
        .await?;

    let (v1, v2) = (fleet.version("local@v1")?, fleet.version("local@v2")?);
    fleet
        .fails(
            &format!("pin create local {v1} --all --exclude=*.h5"),
            0,
            "match no file",
        )
        .await?;
    fleet
        .fails(&format!("pin update local {v2}"), 0, "drops the filters")
        .await
}

#[tokio::test]
async fn idle_connections_are_closed_to_admit_a_new_one() -> Result<()> {
    let hubs = Hubs::start(1, &[""]).await?;
    mooncake_runtime::process::raise_open_files();
    let mut idle = Vec::new();
    for _ in 0..1100 {
        idle.push(tokio::net::TcpStream::connect(&hubs.urls[0]["http://".len()..]).await?);
    }
    assert_eq!(hubs.get(0, "api/whoami-v2").await?.status(), 200);
    // The newest idle connections are still open. So the node did not just wait for the idle timeout to close them all.
    assert!(
        idle[900..]
            .iter()
            .all(|stream| stream.try_read(&mut [0]).is_err())
    );
    Ok(())
}

#[tokio::test]
async fn pin_commands_show_and_accept_a_version_by_the_tag_that_the_user_typed() -> Result<()> {
    let hubs = Hubs::start(1, &[""]).await?;
    let (fleet, tags) = (&hubs.fleet, ["v2", "v3"]);
    let [old, new] = tags.map(|tag| format!("{REPO}@{tag} ({:.7})", hubs.push(tag, MODEL)));
    fleet.ok("pin create chat hf://Org/m@v2 --all --watch").await?;
    fleet.ok("pin update chat hf://Org/m@v3 --hold --watch").await?;
    for command in ["pin", "pin get chat", "pin history chat"] {
        let shown = fleet.ok(command).await?;
        assert!(shown.contains(&old) && shown.contains(&new), "{command}: {shown}");
    }
    assert_eq!(fleet.json("pin get chat").await?["summary"], "ready to promote");
    fleet.fails("pin promote chat --to-revision=v2", 2, &new).await?;
    fleet.ok("pin promote chat --to-revision=v3 --watch").await?;

    let root = format!("--root={}", fleet.cluster.roots[0].display());
    for command in [
        &["pin", "rollback", "chat", "--to-revision"][..],
        &["model", "get"],
        &["wait", &root, "--max-wait=1m"],
    ] {
        let (code, _, errors) = fleet.cluster.ctl(&[0], &[command, &[&old]].concat()).await?;
        assert_eq!(code, 0, "{command:?}: {errors}");
    }
    assert_eq!(fleet.json("pin get chat").await?["versions"][0]["label"], old);

    for (pin, source) in [("a", &*new), ("b", "model://Org/m@v3"), ("c", "hf://Org/m@v3")] {
        for mode in ["--dry-run", "--watch"] {
            let (_, shown, errors) = fleet
                .cluster
                .ctl(&[0], &["pin", "create", pin, source, "--all", mode])
                .await?;
            assert!(shown.contains(&new), "{source} {mode}: {shown}{errors}");
        }
    }
    Ok(())
}
