//! A registry's credentials, from Docker's `config.json`. They are read each time, so that they can be rotated.

use crate::source::failure::{self, RequestError};
use docker_credential::{CredentialRetrievalError as Error, DockerCredential};
use mooncake_proto::{
    source::registry::{self, DOCKER_HUB},
    text::cut,
};
use serde::Deserialize;
use serde_json::{Value, json};
use std::{collections::BTreeMap, io::ErrorKind, path::PathBuf, process::Stdio, time::Duration};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    process::Command,
};

const HELPER_TIMEOUT: Duration = Duration::from_secs(20);
const MAX_HELPER_BYTES: u64 = 1 << 20;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Config {
    auths: Value,
    cred_helpers: Option<BTreeMap<String, String>>,
    creds_store: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HelperOutput {
    username: String,
    secret: String,
}

fn misconfigured(cause: String) -> RequestError {
    RequestError::Final(failure::misconfigured("oci", "DOCKER_CONFIG and PATH", cause))
}

fn config_path() -> Option<PathBuf> {
    let variable = |name| {
        std::env::var_os(name)
            .filter(|value| !value.is_empty())
            .map(PathBuf::from)
    };
    let directory = variable("DOCKER_CONFIG").or_else(|| Some(variable("HOME")?.join(".docker")));
    Some(directory?.join("config.json"))
}

/// The key in `auths` with the longest path that covers the repository.
fn best_key<'a>(keys: impl Iterator<Item = &'a str>, registry: &str, repository: &str) -> Option<&'a str> {
    let rank = |key: &'a str| {
        let (scheme, name) = key.split_once("://").unzip();
        let name = name.unwrap_or(key).trim_end_matches('/');
        let (host, path) = name.split_once('/').unwrap_or((name, ""));
        registry::registry(host).filter(|host| host == registry)?;
        let covers = path.is_empty() || format!("{repository}/").starts_with(&format!("{path}/"));
        // Docker ignores the path of a key that is a URL, such as `/v1/`. So such a key still matches, but ranks last.
        (covers || scheme.is_some()).then(|| (covers.then_some(path.len()), scheme.is_none(), key))
    };
    keys.filter_map(rank).max().map(|(.., key)| key)
}

pub(super) async fn find(registry: &str, repository: &str) -> Result<Option<DockerCredential>, RequestError> {
    let Some(path) = config_path() else {
        return Ok(None);
    };
    let bytes = match tokio::fs::read(&path).await {
        Ok(bytes) => bytes,
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(misconfigured(format!("cannot read {}: {e}", path.display()))),
    };
    if bytes.trim_ascii().is_empty() {
        return Ok(None);
    }
    // The parser's own message could quote a password.
    let mut config: Config = serde_json::from_slice(bytes.trim_prefix(b"\xef\xbb\xbf"))
        .map_err(|e| misconfigured(format!("{} is invalid at line {}", path.display(), e.line())))?;
    let server = if registry == DOCKER_HUB {
        "https://index.docker.io/v1/"
    } else {
        registry
    };
    let helpers = config.cred_helpers.unwrap_or_default();
    let helper = helpers
        .get(server)
        .or(helpers.get(registry))
        .or(config.creds_store.as_ref());
    // The library would run helpers too, but without a time limit.
    if let Some(name) = helper.filter(|name| !name.is_empty())
        && let Some(credential) = ask_helper(&format!("docker-credential-{name}"), server).await?
    {
        return Ok(Some(credential));
    }
    // Docker treats an empty field as absent.
    let entries = config.auths.as_object_mut().into_iter().flatten();
    for entry in entries.filter_map(|(_, entry)| entry.as_object_mut()) {
        entry.retain(|_, value| value != "");
    }
    let entries = config.auths.as_object().into_iter().flatten();
    let logins = entries.filter(|(_, entry)| **entry != json!({}));
    let Some(key) = best_key(logins.map(|(key, _)| key.as_str()), registry, repository) else {
        return Ok(None);
    };
    let auths = json!({"auths": {registry: config.auths[key]}}).to_string();
    match docker_credential::get_credential_from_reader(auths.as_bytes(), registry) {
        Ok(credential) => Ok(Some(credential)),
        Err(Error::NoCredentialConfigured) => Ok(None),
        Err(_) => Err(misconfigured(format!(
            "`auths` in {} has an invalid entry. Log in to {registry} again",
            path.display()
        ))),
    }
}

async fn ask_helper(program: &str, server: &str) -> Result<Option<DockerCredential>, RequestError> {
    let name = format!("the credential helper {:?}", cut(program));
    let mut command = Command::new(program);
    command
        .arg("get")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let child = command.kill_on_drop(true).spawn();
    let mut child = child.map_err(|e| misconfigured(format!("cannot run {name}: {e}")))?;
    let run = async {
        // A helper need not read its input.
        let _ = child
            .stdin
            .take()
            .expect("piped")
            .write_all(server.as_bytes())
            .await;
        let (mut stdout, mut output) = (
            child.stdout.take().expect("piped").take(MAX_HELPER_BYTES),
            Vec::new(),
        );
        stdout.read_to_end(&mut output).await?;
        drop(stdout);
        std::io::Result::Ok((child.wait().await?, output))
    };
    // Helpers call cloud services, so their failures may be temporary. Their output is never shown.
    let failed = |how: String| RequestError::transient(format!("{name} {how} (run it by hand to see why)"));
    let finished = tokio::time::timeout(HELPER_TIMEOUT, run).await;
    let finished = finished.map_err(|_| failed(format!("took longer than {HELPER_TIMEOUT:?}")))?;
    let (status, output) = finished.map_err(|e| failed(format!("failed: {e}")))?;
    if !status.success() {
        return match String::from_utf8_lossy(&output).contains("credentials not found") {
            true => Ok(None),
            false => Err(failed(format!("failed with {status}"))),
        };
    }
    let HelperOutput { username, secret } = serde_json::from_slice(&output)
        .map_err(|_| misconfigured(format!("{name} did not print `Username` and `Secret` as JSON")))?;
    Ok(match username.as_str() {
        _ if secret.is_empty() => None,
        "<token>" => Some(DockerCredential::IdentityToken(secret)),
        _ => Some(DockerCredential::UsernamePassword(username, secret)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn best_key_picks_the_most_specific_login() {
        let keys = [
            "r.example",
            "r.example/a",
            "https://r.example/a/b/",
            "r.example:5000/c",
            "https://index.docker.io/v1/",
        ];
        for (registry, repository, expected) in [
            ("r.example", "a/b/m", Some(2)),
            ("r.example", "a/bc", Some(1)),
            ("r.example", "a", Some(1)),
            ("r.example", "ab/m", Some(0)),
            ("r.example:5000", "a/m", None),
            (DOCKER_HUB, "library/m", Some(4)),
        ] {
            assert_eq!(
                best_key(keys.into_iter(), registry, repository),
                expected.map(|at| keys[at]),
                "{repository}"
            );
        }
    }
}
