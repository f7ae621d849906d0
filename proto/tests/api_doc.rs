//! Checks that the documents which list the API's codes agree with the source code.

use mooncake_proto::api::{ProblemCode, WaitReason};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use utoipa::PartialSchema;

#[test]
fn every_error_code_is_documented_with_its_status() {
    let schema = json!(ProblemCode::schema());
    let with_status = |name: &Value| {
        let code: ProblemCode = serde_json::from_value(name.clone()).unwrap();
        (code.status(), name.as_str().unwrap().to_owned())
    };
    let actual: BTreeSet<_> = schema["enum"]
        .as_array()
        .unwrap()
        .iter()
        .map(with_status)
        .collect();

    let mut documented = BTreeSet::new();
    let (_, table) = include_str!("../../docs/reference/api.md")
        .split_once("| Status | Code |")
        .unwrap();
    for row in table.lines().skip(2).take_while(|line| line.starts_with('|')) {
        let cells: Vec<_> = row.split('|').collect();
        let status: u16 = cells[1].trim().parse().unwrap();
        documented.extend(
            cells[2]
                .split('`')
                .skip(1)
                .step_by(2)
                .map(|code| (status, code.to_owned())),
        );
    }

    let different: Vec<_> = actual.symmetric_difference(&documented).collect();
    assert!(
        different.is_empty(),
        "docs/reference/api.md and ProblemCode differ in {different:?}"
    );
}

#[test]
fn alert_rule_matches_exactly_the_blocked_wait_reasons() {
    let blocked = WaitReason::ALL.iter().filter(|reason| reason.is_blocked());
    let matcher = format!(
        "reason=~\"{}\"",
        Vec::from_iter(blocked.map(|reason| reason.as_str())).join("|")
    );
    let rules = include_str!("../../deploy/monitoring/alerts.yml");
    assert!(rules.contains(&matcher), "alerts.yml lacks {matcher}");
}
