//! Backups, restores, and what is left when a quorum is lost.

use super::*;

#[tokio::test]
async fn backup_is_complete_and_restores_a_cluster() -> Result<()> {
    let mut bed = Bed::start_with("backup", &[("a.bin", 1 << 20)], None, one_client()).await?;
    put_job(&mut bed, "kept").await?;
    let kept = bed.cluster.wait_ended("kept", JOB).await?;
    let leader = bed.cluster.leader().await?;
    let follower = (leader + 1) % 3;
    let file = bed.cluster.dir().join("backup.mcb");
    let path = file.display().to_string();

    std::fs::write(&file, "an older one")?;
    let [socket, link] = ["socket", "link"].map(|name| bed.cluster.dir().join(name).display().to_string());
    let _listener = std::os::unix::net::UnixListener::bind(&socket)?;
    std::os::unix::fs::symlink(&file, &link)?;
    for special in ["-", &socket, &link] {
        let (code, _, err) = bed
            .cluster
            .ctl(&[follower], &["cluster", "snapshot", "save", special])
            .await?;
        assert!(
            code == 2 && err.contains("is not a regular file"),
            "{code}: {err}"
        );
    }

    // A backup requested through a follower comes from the leader, and replaces an older file.
    let saved = ctl(&bed.cluster, &[follower], &["cluster", "snapshot", "save", &path]).await?;
    assert_eq!(
        (&saved["jobs"], &saved["taken_by"]),
        (&1.into(), &(leader as u64 + 1).into()),
        "{saved:#}"
    );
    let looked = ctl(&bed.cluster, &[], &["cluster", "snapshot", "status", &path]).await?;
    assert_eq!(looked, saved);
    let own = bed.cluster.dir().join("own.mcb").display().to_string();
    let own = ctl(
        &bed.cluster,
        &[follower],
        &["cluster", "snapshot", "save", &own, "--stale"],
    )
    .await?;
    assert_eq!(own["taken_by"], follower as u64 + 1);
    let (code, out, err) = master_command(&["snapshot", "verify", &path]).await?;
    assert!(
        code == 0 && out.contains("is a whole backup") && out.contains("1 jobs"),
        "{out}{err}"
    );
    // Every command that reads a backup detects damage to it.
    let damaged = bed.cluster.dir().join("damaged.mcb");
    let mut bytes = std::fs::read(&file)?;
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&damaged, &bytes)?;
    let damaged = damaged.display().to_string();
    refused(
        &bed.cluster,
        &[],
        &["cluster", "snapshot", "status", &damaged],
        &["SHA-256"],
    )
    .await?;
    let new_dir = bed.cluster.dir().join("restored").display().to_string();
    let member = bed.cluster.member(0);
    let restore = |snapshot: &str, more: &[&str]| {
        let args = [
            "restore",
            "--snapshot",
            snapshot,
            "--data-dir",
            &new_dir,
            "--node-id",
            "1",
        ];
        let args: Vec<String> = args.iter().chain(more).map(|a| (*a).to_owned()).collect();
        async move { cluster::run_to_end("mooncake_master", &args).await }
    };
    let (code, _, err) = restore(&damaged, &["--initial-cluster", &member]).await?;
    assert!(code == 1 && err.contains("SHA-256"), "{err}");

    // Changes after the backup are lost with the cluster, and earlier ones are restored.
    put_job(&mut bed, "too-late").await?;
    bed.cluster.wait_ended("too-late", JOB).await?;
    bed.cluster.masters.iter_mut().for_each(|m| m.kill());
    let many = [&member[..], &bed.cluster.member(1)].join(",");
    let (code, _, err) = restore(&path, &["--initial-cluster", &many]).await?;
    assert!(code == 1 && err.contains("same --recovery-epoch"), "{err}");
    let (code, out, err) = restore(&path, &["--initial-cluster", &member]).await?;
    assert!(code == 0 && out.contains("recovery epoch  0 ->"), "{out}{err}");
    let (code, _, err) = restore(&path, &["--initial-cluster", &member]).await?;
    assert!(
        code == 1 && err.contains("not empty"),
        "a restore never writes over anything: {err}"
    );
    bed.cluster.masters[0].start_with(&["--data-dir".into(), new_dir.clone()])?;
    bed.cluster.wait_ready().await?;
    let now = bed.cluster.job("kept").await?;
    assert_eq!(
        (&now["status"], recorded_placements(&now)),
        (&kept["status"], recorded_placements(&kept)),
        "{now:#}"
    );
    let (code, _, err) = bed.cluster.ctl(&[0], &["jobs", "get", "too-late"]).await?;
    assert!(code == 2 && err.contains("404"), "{err}");
    put_job(&mut bed, "new-life").await?;
    let done = bed.cluster.wait_ended("new-life", JOB).await?;
    assert_eq!(done["status"], "completed", "{done:#}");
    let status = ctl(&bed.cluster, &[0], &["cluster", "status"]).await?;
    assert!(
        status["recovery_epoch"].as_u64() > Some(1_700_000_000),
        "{status:#}"
    );

    // The restored cluster can add masters again.
    let four = bed.cluster.add_master()?;
    bed.cluster.masters[four].start()?;
    listens(&bed.cluster, four).await?;
    let rpc = bed.cluster.rpc_addresses[four].clone();
    let added = ctl(&bed.cluster, &[0], &["cluster", "add", &rpc, "--promote"]).await?;
    assert_eq!(ids(&added["cluster"]), [1, 4], "{added:#}");
    Ok(())
}

#[tokio::test]
async fn three_masters_restored_from_the_same_backup_form_one_cluster() -> Result<()> {
    let mut bed = Bed::start_with("three", &[("a.bin", 1 << 20)], None, one_client()).await?;
    put_job(&mut bed, "kept").await?;
    bed.cluster.wait_ended("kept", JOB).await?;
    let path = bed.cluster.dir().join("backup.mcb").display().to_string();
    ctl(&bed.cluster, &[0], &["cluster", "snapshot", "save", &path]).await?;
    bed.cluster.masters.iter_mut().for_each(|m| m.kill());
    let members: Vec<String> = (0..3).map(|i| bed.cluster.member(i)).collect();
    let members = members.join(",");
    let epoch = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)?
        .as_secs();
    let restore = async |dir: &str, id: &str, epoch: u64| {
        master_command(&[
            "restore",
            "--snapshot",
            &path,
            "--data-dir",
            dir,
            "--node-id",
            id,
            "--initial-cluster",
            &members,
            "--recovery-epoch",
            &epoch.to_string(),
        ])
        .await
    };
    for master in 0..3 {
        let dir = bed.cluster.dir().join(format!("restored-{master}"));
        let dir = dir.display().to_string();
        let id = (master + 1).to_string();
        // Use an outdated epoch, as a command from the shell's history would.
        let (code, _, err) = restore(&dir, &id, epoch - 7200).await?;
        assert!(code == 1 && err.contains("--force-epoch"), "{err}");
        let (code, out, err) = restore(&dir, &id, epoch).await?;
        assert!(code == 0, "{out}{err}");
        bed.cluster.masters[master].start_with(&["--data-dir".into(), dir])?;
    }
    bed.cluster.wait_ready().await?;
    bed.cluster.leader().await?;
    let status = ctl(&bed.cluster, &[0], &["cluster", "status"]).await?;
    assert_eq!(status["recovery_epoch"], epoch, "{status:#}");
    put_job(&mut bed, "new-life").await?;
    let done = bed.cluster.wait_ended("new-life", JOB).await?;
    assert_eq!(done["status"], "completed", "{done:#}");
    assert_eq!(bed.cluster.job("kept").await?["status"], "completed");
    Ok(())
}

/// The backup is taken in the middle of a job, which then continues. So the previous recovery epoch ends with tasks
/// that the restored cluster knows under other fencing tokens, or not at all. The nodes still report those tasks.
#[tokio::test]
async fn restore_in_mid_job_ignores_reports_from_the_previous_recovery_epoch() -> Result<()> {
    const SIZE: u64 = 24 << 20;
    /// The bytes that the source sends before the backup (`BEFORE`), and before the old cluster stops (`LATER`).
    const BEFORE: u64 = 8 << 20;
    const LATER: u64 = 16 << 20;
    let mut bed = Bed::start("half-way", &[("a.bin", SIZE)], Some(8 << 20)).await?;
    bed.source.hold_at(BEFORE);
    bed.post_to_all("half-way").await?;
    bed.wait_bytes("half-way", 0, BEFORE / 2).await?;
    let path = bed.cluster.dir().join("half.mcb").display().to_string();
    let saved = ctl(&bed.cluster, &[0], &["cluster", "snapshot", "save", &path]).await?;
    assert_eq!(saved["jobs"], 1, "{saved:#}");
    let attempt = |snapshot: &Value, cluster: &Cluster| cluster.placement(snapshot, 0)["attempt"].as_u64();
    let then = bed.cluster.job("half-way").await?;
    assert_ne!(then["status"], "completed", "{then:#}");

    // After the backup, the old cluster transfers more bytes, and runs another job that the backup does not have.
    bed.source.hold_at(LATER);
    bed.wait_bytes("half-way", 0, BEFORE + (1 << 20)).await?;
    let unknown = tempfile::tempdir()?;
    let other = Model::create(unknown.path(), "unknown", &[("b.bin", 1 << 20)])?;
    let base = unknown.path().display().to_string();
    // This job fails, because the node may not read its source.
    let body = other.request("unknown", &base, &bed.cluster.nodes[1], &[&bed.cluster.nodes[1]])?;
    bed.cluster.create(&body).await?;
    bed.cluster.wait_ended("unknown", JOB).await?;
    bed.cluster.masters.iter_mut().for_each(|m| m.kill());
    // Without masters, the nodes finish their assigned tasks. They will report those to the next leader.
    bed.source.release();
    eventually("the nodes have what they were ordered", async || {
        Ok((bed.source.bytes_served() >= SIZE && bed.source.bodies() == 0).then_some(()))
    })
    .await?;
    let served = bed.source.bytes_served();

    let dir = bed.cluster.dir().join("half-restored").display().to_string();
    let member = bed.cluster.member(0);
    let (code, out, err) = master_command(&[
        "restore",
        "--snapshot",
        &path,
        "--data-dir",
        &dir,
        "--node-id",
        "1",
        "--initial-cluster",
        &member,
    ])
    .await?;
    assert!(code == 0, "{out}{err}");
    bed.cluster.masters[0].start_with(&["--data-dir".into(), dir.clone()])?;
    bed.cluster.wait_ready().await?;
    let status = ctl(&bed.cluster, &[0], &["cluster", "status"]).await?;
    assert!(
        status["recovery_epoch"].as_u64() > Some(1_700_000_000),
        "{status:#}"
    );

    // The nodes get new tasks with fencing tokens of the new epoch, and report what they have. Nothing is fetched
    // twice.
    let done = bed.finish("half-way").await?;
    assert!(
        attempt(&done, &bed.cluster) >= attempt(&then, &bed.cluster),
        "{then:#} {done:#}"
    );
    assert_eq!(
        bed.source.bytes_served(),
        served,
        "what the nodes have is not fetched again"
    );
    // The nodes have reported the job that only the old cluster knew, and the restored cluster has not adopted it.
    let (code, _, err) = bed.cluster.ctl(&[0], &["jobs", "get", "unknown"]).await?;
    assert!(code == 2 && err.contains("404"), "{err}");
    // Also check the restored cluster's log: no report with another fencing token may have changed anything.
    let index = |status: &Value| status["applied_index"].as_u64().context("applied_index");
    let (begin, end) = (
        index(&status)?,
        index(&ctl(&bed.cluster, &[0], &["cluster", "status"]).await?)?,
    );
    bed.cluster.masters[0].kill();
    let mut evidence = Evidence::default();
    evidence.masters.push(MasterSeen {
        at_us: 0,
        id: 1,
        term: 0,
        leader: None,
        applied_index: end,
        digest: None,
    });
    evidence.replay(&[(1, dir.into())], DEFAULT_CLUSTER_ID).await?;
    let replay = evidence.replay.context("just made")?;
    assert!(
        replay.first_index <= begin && replay.last_index == end,
        "the whole new life is judged"
    );
    assert!(
        replay.stale_reports > 0,
        "no report of the old life reached the log: nothing was tried"
    );
    assert_eq!((replay.stale_changes, replay.state_faults), (vec![], vec![]));
    Ok(())
}

#[tokio::test]
async fn survivor_recovers_from_quorum_loss_and_nodes_ignore_the_old_masters() -> Result<()> {
    let mut bed = Bed::start("recover", &[("a.bin", 24 << 20)], Some(4 << 20)).await?;
    bed.post_to_all("recover").await?;
    bed.wait_bytes("recover", 1, 3 << 20).await?;
    let survivor = bed.cluster.leader().await?;
    let lost: Vec<usize> = (0..3).filter(|i| *i != survivor).collect();
    let dir = bed.cluster.data_dirs[survivor].display().to_string();
    let recover = ["recover", "--force-new-cluster", "--data-dir", &dir];
    let status = ctl(&bed.cluster, &[survivor], &["cluster", "status"]).await?;
    let log_term = status["last_log_term"].as_u64().context("last_log_term")?;

    // Kill the majority in mid-transfer. The survivor is still running, so `recover` refuses its data directory.
    lost.iter().for_each(|&i| bed.cluster.masters[i].kill());
    let (code, _, err) = master_command(&recover).await?;
    assert!(code == 1 && err.contains("another process has it open"), "{err}");
    bed.cluster.masters[survivor].kill();
    let (code, _, err) = master_command(&["recover", "--data-dir", &dir]).await?;
    assert!(code == 2 && err.contains("--force-new-cluster"), "{err}");
    let dry_run = ["recover", "--dry-run", "--data-dir", &dir];
    for _ in 0..2 {
        let (code, out, err) = master_command(&dry_run).await?;
        let ends = format!("log ends at     term {log_term}, index ");
        assert!(
            code == 0 && out.contains(&ends) && out.contains("Nothing was changed"),
            "{out}{err}"
        );
    }
    let (code, out, err) = master_command(&recover).await?;
    let others: Vec<String> = lost.iter().map(|i| (i + 1).to_string()).collect();
    let never = format!(
        "The other old masters ({}) must never start again",
        others.join(", ")
    );
    assert!(code == 0 && out.contains(&never), "{out}{err}");
    // If `recover` is interrupted before its last step, the master refuses to start. Running `recover` again still
    // names the other old masters.
    let marker = bed.cluster.data_dirs[survivor].join("unfinished");
    std::fs::write(&marker, "`recover --force-new-cluster`\n1 2 3\n")?;
    bed.cluster.masters[survivor].start()?;
    let ended = bed.cluster.masters[survivor].wait_exit(PATIENCE).await?;
    assert!(!ended.success(), "{}", bed.cluster.masters[survivor].log_tail());
    let (code, out, err) = master_command(&recover).await?;
    assert!(code == 0 && out.contains(&never), "{out}{err}");
    bed.cluster.masters[survivor].start()?;
    bed.cluster.wait_ready().await?;
    let status = ctl(&bed.cluster, &[survivor], &["cluster", "status"]).await?;
    assert_eq!(ids(&status), [survivor as u64 + 1], "{status:#}");
    let epoch = status["recovery_epoch"].as_u64().context("recovery_epoch")?;
    assert!(epoch > 1_700_000_000, "{status:#}");

    // The job continues under the new epoch. Only requests that the new task assignment interrupted are sent again,
    // from their last whole block.
    let done = bed.finish("recover").await?;
    bed.assert_interrupted_requests_cost_a_block_each();
    let served = bed.source.bytes_served();
    let before = recorded_placements(&done);

    // The two old masters come back. They are a majority of the old cluster, so they elect a leader. They have an
    // unfinished job, and the nodes know their addresses.
    for &old in &lost {
        bed.cluster.masters[old].start()?;
    }
    for &old in &lost {
        eventually("the old master refuses callers", async || {
            for path in ["readyz", "leaderz", "api/v1/nodes", "api/v1/cluster/snapshot"] {
                let Ok(response) = bed
                    .cluster
                    .http
                    .get(format!("{}/{path}", bed.cluster.endpoints[old]))
                    .send()
                    .await
                else {
                    return Ok(false);
                };
                if response.status() != 503 || !response.text().await?.contains("is superseded") {
                    return Ok(false);
                }
            }
            Ok(true)
        })
        .await?;
    }
    // A backup comes from the new cluster, unless `--stale` is given.
    for (name, flags, expected) in [("new.mcb", &[][..], epoch), ("old.mcb", &["--stale"], 0)] {
        let file = bed.cluster.data_dirs[survivor]
            .with_file_name(name)
            .display()
            .to_string();
        let command = [&["cluster", "snapshot", "save", &file], flags].concat();
        let saved = ctl(&bed.cluster, &[lost[0], survivor], &command).await?;
        assert!(
            saved
                .to_string()
                .contains(&format!("\"recovery_epoch\":{expected}")),
            "{saved:#}"
        );
    }
    // The old masters address the survivor by its former disk id. The logs of both sides must say that the old masters
    // have to stop, and not the survivor.
    let survivors_log = eventually("the survivor says who is left over", async || {
        let log = bed.cluster.masters[survivor].log();
        Ok(log
            .contains("belongs to a previous recovery epoch of this cluster")
            .then_some(log))
    })
    .await?;
    assert!(
        !survivors_log.contains("must come back as a new id"),
        "{survivors_log}"
    );
    // While the recovered master is down, every node looks for another one, and refuses the old masters. That holds
    // after a restart of the node too.
    bed.cluster.masters[survivor].kill();
    bed.cluster.clients[2].kill();
    bed.cluster.clients[2].start()?;
    for node in &bed.cluster.clients[..3] {
        eventually("the node refuses the old masters", async || {
            Ok(node.log().contains("restored or recovered later").then_some(()))
        })
        .await?;
    }
    for &old in &lost {
        let sessions = bed.cluster.master_metric(old, "master_node_sessions").await?;
        assert_eq!(sessions, 0, "an old master commands a node");
        let url = format!("{}/readyz", bed.cluster.endpoints[old]);
        let refusal = bed.cluster.http.get(url).send().await?.text().await?;
        assert!(refusal.contains("is superseded"), "{refusal}");
    }
    let (_, advice, _) = bed.cluster.ctl(&lost, &["doctor"]).await?;
    assert!(
        advice.contains("is superseded") && !advice.contains("cluster replace"),
        "{advice}"
    );
    assert!(
        advice.contains("this cluster is superseded") && !advice.contains("Service Unavailable"),
        "{advice}"
    );
    // Restarted old masters no longer count as superseded, because no node has a session with the new cluster now.
    for &old in &lost {
        bed.cluster.masters[old].kill();
        bed.cluster.masters[old].start()?;
        bed.cluster.wait_live(old).await?;
    }
    for &old in &lost {
        eventually("the old master serves again", async || {
            Ok(bed
                .cluster
                .http
                .get(format!("{}/readyz", bed.cluster.endpoints[old]))
                .send()
                .await?
                .status()
                == 200)
        })
        .await?;
    }

    // Once the recovered master is back, the nodes obey it. The old masters have changed nothing.
    for &old in &lost {
        bed.cluster.masters[old].kill();
    }
    bed.cluster.masters[survivor].start()?;
    bed.cluster.wait_ready().await?;
    let now = bed.cluster.job("recover").await?;
    assert_eq!(recorded_placements(&now), before);
    assert_eq!(bed.source.bytes_served(), served);
    Ok(())
}
