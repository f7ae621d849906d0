//! Pin files as people type them, and files that try to exhaust the reader.

use crate::*;
use serde_json::Value;

/// Applies the text, and returns the pin requests that it caused.
async fn apply(text: &str) -> (Output, Vec<Value>) {
    let fake = Fake::start(|_| problem(ProblemCode::PinNotFound, "no such pin")).await;
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    let output = tokio::process::Command::new("prlimit")
        .args([
            &format!("--data={}", 256 << 20),
            // Limit the CPU time to 20 s. Without its own limits, the YAML reader would need minutes for the files of
            // these tests.
            "--cpu=20",
            env!("CARGO_BIN_EXE_mooncakectl"),
        ])
        .args(["--endpoint", &fake.url, "apply", "-f"])
        .arg(file.path())
        .output()
        .await
        .unwrap();
    (output, fake.posted("/pins"))
}

fn pin(fields: &str) -> String {
    format!(
        "pins:\n- name: p\n  source: s3://b/m\n  {}\n",
        fields.replace("; ", "\n  ")
    )
}

#[tokio::test]
async fn equivalent_yaml_spellings_of_a_pin_produce_the_same_request() {
    for (usual, typed) in [
        (
            "all: true; keep: 3; priority: -2",
            "all: yes; keep: '3'; priority: \"-2\"; count:",
        ),
        (
            "all: true; keep_last_copy: true",
            "All: 'ON'; keep-last-copy: 1; selector: {}",
        ),
        ("selector: {pool: a, v: '1.10'}", "selector: pool=a, v=1.10"),
        (
            "selector: {pool: a, v: '1.10'}",
            "selector: [pool=a, v: 1.10]; all: no",
        ),
        ("to: ['a:1', 'b:1']", "to: a:1, b:1; selector:"),
        (
            "count: 1; exclude: ['*.json']",
            "count: 1; exclude: '*.json'; include:",
        ),
        (
            "count: 1; keep: 3; seeds: 3",
            "<<: [{count: 1, keep: 9}, {count: 2}]; keep: &n 3; seeds: *n",
        ),
    ] {
        let (expected, (output, got)) = (apply(&pin(usual)).await.1, apply(&pin(typed)).await);
        assert_eq!((got.len(), &got), (1, &expected), "{typed}: {}", stderr(&output));
    }
}

#[tokio::test]
async fn ambiguous_values_are_refused_before_any_request() {
    for (fields, says) in [
        ("count: 2; selector:", "line 5: `selector` is empty"),
        ("all: true; selector: ''", "`selector` is empty"),
        ("all: true; selector: []", "`selector` is empty"),
        ("selector: {}", "no target nodes"),
        ("selector: pool", "expected KEY=VALUE"),
        ("selector: {pool: }", "needs a plain key and a value"),
        ("all: maybe", "all: expected true or false"),
        ("all: true; keep: 2.5", "not a whole number"),
        ("all: true; All: false", "duplicate key"),
        ("all: true; exclude: a, b", "as a list"),
        ("all: true; exclude: *.json", "Quote text that starts with *"),
        ("selector:\n\tpool: a", "not tabs"),
        ("selectors: pool=a", "Did you mean `selector`?"),
    ] {
        let (output, requests) = apply(&pin(fields)).await;
        exits(&output, 2, &[says]);
        assert!(requests.is_empty(), "{fields}");
    }
}

#[tokio::test]
async fn yaml_with_excessive_alias_expansion_or_nesting_is_refused() {
    let levels = |line: fn(usize, String) -> String| -> String {
        let level = |n: usize| line(n, format!("*a{},", n - 1));
        "a0: &a0 {k: v}\n".to_owned() + &(1..60).map(level).collect::<String>()
    };
    for (text, says) in [
        (
            format!("a: &s {}\nb: [{}]", "x".repeat(300_000), "*s,".repeat(100_000)),
            "32 MiB",
        ),
        (
            levels(|n, alias| format!("a{n}: &a{n} [{}]\n", alias.repeat(9))),
            "1000000 values",
        ),
        (
            levels(|n, alias| format!("a{n}: &a{n} {{<<: [{}]}}\n", alias.repeat(9))),
            "1000000 values",
        ),
        (levels(|n, alias| format!("a{n}: &a{n} [{alias}]\n")), "32 levels"),
        ("[".repeat(400_000), "32 levels"),
        ("{\"a\":".repeat(200_000), "32 levels"),
        ("- ".repeat(400_000), "32 levels"),
        ("pins: &a [*a]".into(), "unknown anchor"),
        (
            format!(
                "%TAG ! {}\n--- [{}]",
                "x".repeat(300_000),
                "!a b,".repeat(100_000)
            ),
            "directive",
        ),
        ((0..50_000).map(|n| format!("%TAG !{n}! x\n")).collect(), "%TAG"),
    ] {
        exits(&apply(&text).await.0, 2, &[says]);
    }
}
