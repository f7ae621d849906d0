//! Sample commands for nodes, jobs and their copies, whose encodings have golden files.

use super::*;

pub fn operations() -> [(&'static str, Operation); 10] {
    let delete = |scope| Operation::DeleteModel {
        model: model(),
        generation: 1,
        scope,
    };
    let create = Box::new(create(BlobRef::Stored(Digest::new([1; 32]))).created().unwrap());
    let options = JobOptions {
        reread: true,
        existing_copies: false,
        generation: Some(2),
        spare_seeds: vec![node()],
        extra_seeds: 1,
    };
    [
        (
            "19_create_job_with_options",
            Operation::CreateJob {
                create,
                priority: -1,
                options,
            },
        ),
        (
            "19_confirm_copy",
            Operation::ConfirmCopy {
                report: report(),
                jobs: vec![job()],
                checked: true,
            },
        ),
        (
            "19_report_damage",
            Operation::ReportDamage {
                report: report(),
                reason: "rot".into(),
            },
        ),
        (
            "19_fail_placements",
            Operation::FailPlacements {
                node: node(),
                jobs: vec![job()],
                reason: "hung".into(),
            },
        ),
        ("19_delete_model_all", delete(DeleteScope::All)),
        ("19_delete_model_nodes", delete(DeleteScope::Nodes(vec![node()]))),
        (
            "19_delete_model_evict",
            delete(DeleteScope::Evict {
                node: node(),
                keeper: NodeId("k:1".into()),
            }),
        ),
        (
            "19_confirm_deletion",
            Operation::ConfirmDeletion {
                node: node(),
                model: model(),
                attempt: 3,
            },
        ),
        (
            "19_set_draining",
            Operation::SetDraining {
                node: node(),
                draining: true,
            },
        ),
        (
            "19_remove_node",
            Operation::RemoveNode {
                node: node(),
                force: true,
            },
        ),
    ]
}

pub fn job_commands() -> Vec<(&'static str, Command)> {
    let now_ms = 1_800_000_000_000;
    let about = NodeAbout {
        data_address: "127.0.0.1:50052".into(),
        http_address: "127.0.0.1:9300".into(),
        transports: vec!["tcp".into(), "rdma".into()],
        labels: [("rack".to_owned(), "r7".to_owned())].into(),
        version: "0.1.0".into(),
        capacity_bytes: 1 << 40,
        free_bytes: 1 << 39,
    };
    let status = |status| Command::SetNodeStatus {
        node: node(),
        incarnation: 3,
        seen_since_ms: 1_799_999_999_000,
        status,
        reason: "its session was lost".into(),
        now_ms,
    };
    vec![
        (
            "00_register_node",
            Command::RegisterNode {
                node: node(),
                store_id: "s-1".into(),
                expected_incarnation: 2,
                about,
                now_ms,
            },
        ),
        ("01_set_node_status_up", status(NodeStatus::Up)),
        ("01_set_node_status_suspected", status(NodeStatus::Suspected)),
        ("01_set_node_status_down", status(NodeStatus::Down)),
        (
            "02_set_node_free",
            Command::SetNodeFree {
                node: node(),
                incarnation: 3,
                capacity_bytes: 1 << 40,
                free_bytes: 12345,
                measured_ms: now_ms - 1,
                now_ms,
            },
        ),
        (
            "03_put_blob_part",
            Command::PutBlobPart {
                digest: Digest::new([9; 32]),
                index: 1,
                count: 2,
                total_bytes: 520_000,
                bytes: vec![1, 2, 3].into(),
                now_ms,
            },
        ),
        (
            "04_create_job_inline",
            create(BlobRef::Inline(vec![4, 5, 6].into())),
        ),
        (
            "04_create_job_stored",
            create(BlobRef::Stored(Digest::new([3; 32]))),
        ),
        (
            "05_cancel_job",
            Command::CancelJob {
                job: job(),
                progress: vec![(1, 4096)],
                now_ms,
            },
        ),
        (
            "06_authorise_acquire",
            Command::AuthoriseAcquire {
                model: model(),
                generation: 2,
                attempt: 300,
                node: node(),
                incarnation: 3,
                job: job(),
                reserve_bytes: 1 << 30,
                now_ms,
            },
        ),
        (
            "07_authorise_replicate",
            Command::AuthoriseReplicate {
                model: model(),
                generation: 2,
                first_attempt: 301,
                nodes: vec![ReplicateTo {
                    node: node(),
                    incarnation: 3,
                    reserve_bytes: 1 << 30,
                }],
                now_ms,
            },
        ),
        (
            "08_seal_blake3",
            Command::Seal {
                report: report(),
                seal: seal(Algorithm::Blake3),
                now_ms,
            },
        ),
        (
            "08_seal_sha256",
            Command::Seal {
                report: report(),
                seal: seal(Algorithm::Sha256),
                now_ms,
            },
        ),
        (
            "09_report_staged",
            Command::ReportStaged {
                report: report(),
                seal: seal(Algorithm::Blake3),
                local_path: "/models/local/org--name/r1/bin".into(),
                checksum_verified: true,
                now_ms,
            },
        ),
        (
            "10_report_failed",
            Command::ReportFailed {
                report: report(),
                failure: Failure {
                    code: "disk_full".into(),
                    message: "no space left".into(),
                    retryable: false,
                },
                verified_bytes: 77,
                now_ms,
            },
        ),
        (
            "11_report_held",
            Command::ReportHeld {
                report: report(),
                seal: seal(Algorithm::Blake3),
                local_path: "/m".into(),
                now_ms,
            },
        ),
        (
            "12_report_lost",
            Command::ReportLost {
                report: report(),
                now_ms,
            },
        ),
        ("13_tick", Command::Tick { now_ms }),
        ("14_prune", Command::Prune { now_ms }),
        (
            "15_raise_recovery_epoch",
            Command::RaiseRecoveryEpoch { epoch: 7, now_ms },
        ),
        (
            "16_set_cluster_version",
            Command::SetClusterVersion { version: 1, now_ms },
        ),
        (
            "17_set_limits",
            Command::SetLimits {
                limits: Limits::default(),
                now_ms,
            },
        ),
        (
            "18_create_job_with_priority",
            with_priority(create(BlobRef::Inline(vec![4, 5, 6].into())), -7),
        ),
    ]
}
