//! `certs init`, `certs issue` and `certs renew`.

use super::*;
use mooncake_tls::{Certificate, read_certificates};
use std::os::unix::fs::PermissionsExt;

/// Runs `mooncakectl certs VERB DIR FLAGS`, checks its exit code, and returns all that it printed.
async fn certs(pki: &Pki, command: &str, code: i32) -> Result<String> {
    let mut args = Vec::from_iter(format!("certs {command}").split(' ').map(String::from));
    args.insert(2, pki.file(""));
    let (exit, out, error) = run_to_end("mooncakectl", &args).await?;
    ensure!(exit == code, "{command}: exit code {exit}\n{out}{error}");
    Ok(out + &error)
}

fn certificate(pki: &Pki, stem: &str) -> Certificate {
    let chain = read_certificates(&pki.0.join(format!("{stem}.crt"))).unwrap();
    Certificate::parse(&chain[0]).unwrap()
}

async fn openssl_text(pki: &Pki, stem: &str) -> Result<String> {
    let file = pki.file(&format!("{stem}.crt"));
    let mut command = Command::new("openssl");
    let output = command.args(["x509", "-noout", "-text", "-in", &file]).output();
    Ok(String::from_utf8(output.await?.stdout)?)
}

#[tokio::test]
async fn issuing_reports_a_reused_key_and_refuses_keys_that_may_have_leaked() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let pki = Pki(dir.path().into());
    certs(&pki, "init --master=1 --node=a:1", 0).await?;
    let said = certs(&pki, "issue --node=a:1 --node=b:1", 0).await?;
    assert!(
        said.contains(&format!("reused {}.", pki.file("node-a_1.key"))),
        "{said}"
    );

    fs::copy(pki.file("ca.key"), pki.file("node-c_1.key"))?;
    fs::set_permissions(pki.file("node-b_1.key"), PermissionsExt::from_mode(0o640))?;
    for (subject, cause) in [
        ("--node=c:1", "the authority's own key"),
        ("--node=b:1", "other users can read"),
        ("--server=mooncake-master", "recognize a master"),
    ] {
        let said = certs(&pki, &format!("issue --master=2 {subject}"), 2).await?;
        assert!(said.contains(cause), "{said}");
        assert!(!pki.0.join("master-2.key").exists(), "a refusal changes nothing");
    }

    for name in ["ca.crt", "ca.key"] {
        fs::remove_file(pki.file(name))?;
    }
    let said = certs(&pki, "init --master=1", 2).await?;
    assert!(
        said.contains("still holds keys") && said.contains("master-1.key"),
        "{said}"
    );
    Ok(())
}

#[tokio::test]
async fn a_load_balancer_cannot_join_with_its_certificate() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let pki = Pki(dir.path().into());
    certs(&pki, "init --server=lb.example=192.0.2.1", 0).await?;
    let text = openssl_text(&pki, "server-lb.example").await?;
    for (part, is_there) in [
        ("DNS:lb.example", true),
        ("192.0.2.1", true),
        ("Server Authentication", true),
        ("Client Authentication", false),
        ("urn:", false),
    ] {
        assert_eq!(text.contains(part), is_there, "{part}: {text}");
    }
    Ok(())
}

#[tokio::test]
async fn fleet_certificates_are_issued_from_a_file_and_renewed_without_their_keys() -> Result<()> {
    let (dir, other) = (tempfile::tempdir()?, tempfile::tempdir()?);
    let (pki, foreign) = (Pki(dir.path().into()), Pki(other.path().into()));
    certs(&pki, "init --master=1", 0).await?;
    let (list, issue) = (pki.file("nodes.txt"), "issue --valid-for=1ms --server=lb.example");
    fs::write(&list, "a:1\nb\n")?;
    let said = certs(&pki, &format!("{issue} --nodes-file={list}"), 2).await?;
    assert!(said.contains("line 2"), "{said}");
    fs::write(&list, "\u{feff}# rack 1\r\na:1\r\n\r\n  b:1=b.example # new\r\n")?;
    certs(&pki, &format!("{issue} --nodes-file={list}"), 0).await?;

    let stems = ["master-1", "node-a_1", "node-b_1", "server-lb.example"];
    let before = stems.map(|stem| certificate(&pki, stem));
    fs::remove_file(pki.file("node-b_1.key"))?;
    fs::rename(pki.file("node-a_1.crt"), foreign.file("live"))?;
    std::os::unix::fs::symlink(foreign.file("live"), pki.file("node-a_1.crt"))?;
    certs(&foreign, "init --node=x:1 --valid-for=1d", 0).await?;
    fs::copy(foreign.file("node-x_1.crt"), pki.file("node-x_1.crt"))?;
    let said = certs(&pki, "renew --within=10d", 1).await?;
    assert!(said.contains("cannot renew node-x_1.crt"), "{said}");
    assert_eq!(certificate(&pki, "node-x_1"), certificate(&foreign, "node-x_1"));
    for (stem, old) in stems.into_iter().zip(before) {
        let new = certificate(&pki, stem);
        assert_eq!((new.key, new.identities), (old.key, old.identities));
        assert_eq!(new.not_after > old.not_after, stem != "master-1", "{stem}");
    }
    assert!(openssl_text(&pki, "node-b_1").await?.contains("b.example"));
    assert!(pki.0.join("node-a_1.crt").is_symlink() && pki.load("node-a_1").is_some());

    fs::remove_file(pki.file("node-x_1.crt"))?;
    assert_eq!(certs(&pki, "renew", 0).await?, "");
    assert!(
        certs(&pki, "renew --valid-for=365", 2)
            .await?
            .contains("give a unit")
    );
    Ok(())
}
