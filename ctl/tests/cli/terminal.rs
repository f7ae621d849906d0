//! What reaches the terminal.

use crate::*;

/// Runs a bash script in which `$CTL` is the program.
async fn bash(fake: &Fake, script: &str) -> Output {
    let env = [
        ("CTL", env!("CARGO_BIN_EXE_mooncakectl")),
        ("MOONCAKE_ENDPOINTS", &fake.url),
        ("NO_COLOR", "1"),
        ("SHELL", "/bin/sh"),
    ];
    tokio::process::Command::new("bash")
        .args(["-c", script])
        .envs(env)
        .output()
        .await
        .unwrap()
}

/// Runs on a pseudo-terminal of 60 columns, on which one line is typed.
async fn on_terminal(fake: &Fake, args: &str, typed: &str) -> Output {
    bash(
        fake,
        &format!(r#"echo {typed} | script -qec 'stty cols 60 rows 24; "$CTL" {args}' /dev/null"#),
    )
    .await
}

#[tokio::test]
async fn tables_fit_without_cutting_values() {
    let fake = Fake::start(friendly).await;
    for (args, value) in [
        ("jobs get j -o wide", "/models/local/org--m/r1/bin"),
        ("nodes list -o wide", "2026-01-01T00:00:00Z"),
    ] {
        let output = on_terminal(&fake, args, "-n").await;
        prints(&output, value);
        assert!(
            stdout(&output).lines().all(|line| line.len() <= 60),
            "{}",
            stdout(&output)
        );
    }
    // The FAILURES column shows 0, and not the placement's fencing token, which is 7.
    prints(&run(&fake, "jobs get j").await, "yes       0         tcp");
}

#[tokio::test]
async fn delete_asks_for_confirmation() {
    for (typed, code) in [("", 2), ("y", 0)] {
        let fake = Fake::start(lifecycle::deleting).await;
        let output = on_terminal(&fake, "models delete org/m --all", typed).await;
        exits(&output, code, &[]);
        assert_eq!(
            fake.posted("/delete").iter().any(|body| body["dry_run"] == false),
            code == 0
        );
    }
}

#[tokio::test]
async fn an_error_is_escaped_and_printed_once() {
    const TEXT: &str = "bad\nforged\x1b[2J\u{9b}";
    let fake = Fake::start(|r| {
        if r.path.ends_with("/nodes") {
            let fault = Fault {
                pointer: "/x".into(),
                code: "c".into(),
                detail: TEXT.into(),
            };
            return refuse(&Problem::new(ProblemCode::InvalidRequest, TEXT).with_errors(vec![fault]));
        }
        let mut job = snapshot("j", JobStatus::Failed, 0, 1);
        job.last_error = Some(format!("n1: {TEXT}"));
        job.placements[0].last_error = Some(TEXT.into());
        job.placements[0].local_path = Some("\x1b".into());
        job.placements.push(job.placements[0].clone());
        job.placements[1].last_error = Some(format!("seed failed: {TEXT}"));
        job.warnings[0].detail = "\x1b".into();
        ok(job)
    })
    .await;
    for (line, code) in [("jobs get j", 0), ("jobs watch j", 1), ("nodes", 2)] {
        let output = run(&fake, line).await;
        exits(&output, code, &[]);
        let all = stdout(&output) + &stderr(&output);
        assert_eq!(all.matches(r"bad\nforged\u{1b}[2J\u{9b}").count(), 1, "{all}");
    }
}

#[tokio::test]
async fn bash_completes_subcommands() {
    let script = r#"source <("$CTL" completion bash); COMP_WORDS=(mooncakectl models ver); COMP_CWORD=2
        _mooncakectl mooncakectl ver models; echo "<${COMPREPLY[*]}>""#;
    prints(&bash(&Fake::start(friendly).await, script).await, "<verify>");
}

#[tokio::test]
async fn errors_are_json_on_request() {
    let fake = Fake::start(friendly).await;
    for (args, code) in [("pin get p --json", "not_found"), ("nodes get -o json", "usage")] {
        let output = run(&fake, args).await;
        exits(&output, 2, &[]);
        let line: serde_json::Value = serde_json::from_slice(&output.stderr).unwrap();
        assert_eq!((&line["error"]["code"], &*stdout(&output)), (&json!(code), ""));
    }
}

#[tokio::test]
async fn a_dumb_terminal_gets_progress_as_lines() {
    let fake = Fake::start(|_| ok(snapshot("j", JobStatus::Completed, 1000, 1))).await;
    let script = r#"TERM=dumb script -qec '"$CTL" jobs watch j' /dev/null </dev/null"#;
    let shown = stdout(&bash(&fake, script).await);
    assert!(
        shown.contains("j: 1000 B of 1000 B (100%)") && !shown.contains('\x1b'),
        "{shown}"
    );
}
