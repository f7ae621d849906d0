//! Tests of the `/openapi.json` document.

use crate::cluster::TestCluster;
use mooncake_proto::manifest::{MAX_CHUNKS, MAX_FILES, MAX_TARGETS};
use serde_json::{Value, json};

#[tokio::test(flavor = "multi_thread")]
async fn descriptions_have_no_internal_references_and_state_the_real_limits() -> anyhow::Result<()> {
    let document = TestCluster::start(1).await?.get(0, "/openapi.json").await?.body;
    for line in format!("{document:#}").lines() {
        let mut rfcs = line.split("RFC").skip(1);
        let are_numbered = rfcs.all(|rest| rest.trim_start().starts_with(|c: char| c.is_ascii_digit()));
        assert!(
            are_numbered && !line.contains("[`") && !line.contains("crate::"),
            "{line}"
        );
    }
    for (schema, field, limit) in [
        ("ManifestJobRequest", "target_nodes", MAX_TARGETS),
        ("ManifestSpec", "files", MAX_FILES),
        ("ArtifactSpec", "object_ids", MAX_CHUNKS as usize),
    ] {
        let text = document["components"]["schemas"][schema]["properties"][field]["description"].to_string();
        assert!(
            text.replace(',', "").contains(&limit.to_string()),
            "{field}: {text}"
        );
    }
    Ok(())
}

/// Generated clients have a type for each of these schemas.
#[tokio::test(flavor = "multi_thread")]
async fn responses_extend_their_base_schemas() -> anyhow::Result<()> {
    let document = TestCluster::start(1).await?.get(0, "/openapi.json").await?.body;
    let schemas = &document["components"]["schemas"];
    let has = |schema: &Value, field: &str| schema["properties"].get(field).is_some();
    // Each schema, its base, its number of parts, and one field of the base.
    for (name, base, parts, field) in [
        ("CallerDetails", "WhoAmI", 2, "tokens_enabled"),
        ("ClusterReport", "ClusterHealth", 2, "has_quorum"),
        ("DrainProgress", "DrainStatus", 2, "only_copies"),
        ("JobDetails", "JobSnapshot", 3, "placements"),
        ("JobEntry", "JobSummary", 3, "created_at"),
        ("NodeEntry", "NodeView", 2, "draining"),
        ("TokenDetails", "TokenView", 2, "created_at"),
    ] {
        let all_of = schemas[name]["allOf"].as_array().expect(name);
        assert_eq!(all_of.len(), parts, "{name}");
        assert_eq!(all_of[0]["$ref"], format!("#/components/schemas/{base}"));
        assert!(!all_of.iter().any(|part| has(part, field)), "{name}");
        let base = &schemas[base];
        assert!(has(base, field) || has(&base["allOf"][1], field), "{base}");
    }
    assert_eq!(
        schemas["NodeEntry"]["allOf"][1]["required"],
        json!(["cordoned", "summary"])
    );
    let request = &schemas["CreateJobRequest"];
    assert!(has(request, "manifest") && !has(request, "dry_run"), "{request}");
    Ok(())
}
