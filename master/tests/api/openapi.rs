//! `/openapi.json` as its readers see it.

use crate::cluster::TestCluster;
use mooncake_proto::manifest::{MAX_CHUNKS, MAX_FILES, MAX_TARGETS};

#[tokio::test(flavor = "multi_thread")]
async fn descriptions_can_be_read_without_the_source() -> anyhow::Result<()> {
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
