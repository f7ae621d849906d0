//! `certs revoke`: revokes a key, or undoes that.

use super::list::fingerprint;
use crate::{
    api::Api,
    error::Failure,
    output::{self, Format, names},
};
use mooncake_proto::{
    api::{ChangeKey, KeyChanged, SHORT_FINGERPRINT_DIGITS},
    digest::Digest,
    text::escape,
};
use mooncake_runtime::input::expand_home;
use mooncake_tls::{ANY_NODE, Certificate, Identity, read_certificates};
use std::{fmt::Display, path::Path};

#[derive(Debug, clap::Args)]
pub(crate) struct RevokeArgs {
    /// A certificate's file, a fingerprint from `certs list`, or the id of the key's node or master
    key: String,
    /// Also revoke a key that nodes share, or one that the masters have never seen
    #[arg(long, conflicts_with = "undo")]
    force: bool,
    /// Let the key back in
    #[arg(long)]
    undo: bool,
    /// Show what would happen, and change nothing
    #[arg(long)]
    dry_run: bool,
}

pub(super) async fn run(api: &Api, args: &RevokeArgs, format: Format) -> Result<(), Failure> {
    let request = ChangeKey {
        force: args.force,
        dry_run: args.dry_run,
        ..parse_key(args.key.trim()).map_err(Failure::usage)?
    };
    let changed = match args.undo {
        true => api.unrevoke_key(&request).await?,
        false => api.revoke_key(&request).await?,
    };
    output::print(format, &changed, describe);
    check_enforced(&changed)
}

fn parse_key(text: &str) -> Result<ChangeKey, String> {
    let (path, mut request) = (Path::new(text), ChangeKey::default());
    let has_file_type = [".crt", ".pem", ".key"]
        .iter()
        .any(|ending| text.ends_with(ending));
    if path.is_file() || text.contains('/') || has_file_type {
        return of_certificate(&expand_home(path.into())?);
    }
    // openssl prints a colon after every two digits.
    let is_in_pairs = text.split(':').all(|pair| pair.len() == 2);
    let digits = if is_in_pairs {
        text.replace(':', "")
    } else {
        text.into()
    };
    if digits.len() >= SHORT_FINGERPRINT_DIGITS && digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        request.key = Some(digits);
    } else if let Ok(id) = text.trim_prefix("master ").parse() {
        request.master = Some(id);
    } else if text == ANY_NODE {
        return Err(
            "name a shared key by its certificate, or by its fingerprint from `mooncakectl certs list`"
                .into(),
        );
    } else {
        request.node = Some(text.into());
    }
    Ok(request)
}

fn of_certificate(path: &Path) -> Result<ChangeKey, String> {
    let damaged = |why: &dyn Display| format!("{} is damaged: {why}", path.display());
    let certificate = Certificate::parse(&read_certificates(path)?[0]).map_err(|why| damaged(&why))?;
    let mut request = ChangeKey {
        key: Some(Digest::new(certificate.key).to_string()),
        ..ChangeKey::default()
    };
    match certificate
        .identities
        .iter()
        .max_by_key(|it| matches!(it, Identity::Master(_)))
    {
        Some(Identity::Master(id)) => request.master = Some(id.parse().map_err(|why| damaged(&why))?),
        Some(Identity::Node(_)) if certificate.is_shared() => request.node = Some(ANY_NODE.into()),
        Some(Identity::Node(id)) => request.node = Some(id.clone()),
        None => {
            return Err(format!(
                "{} names no master or node, so a revocation would have no effect. If the key of the authority or of a load \
                 balancer has leaked, replace the authority",
                path.display()
            ));
        }
    }
    Ok(request)
}

/// Describes the result of a revocation, or of undoing one.
pub(crate) fn describe(changed: &KeyChanged) -> String {
    let is_revoked = changed.details.revoked_at.is_some();
    let is_complete = changed.cannot_enforce.is_empty() && changed.unconfirmed.is_empty();
    let action = match (is_revoked, changed.dry_run) {
        (true, true) => "would revoke",
        (true, false) if is_complete => "revoked",
        (true, false) => "stored the revocation of",
        (false, true) => "would accept",
        (false, false) => "the cluster accepts",
    };
    let owner = match changed.details.owner.as_deref() {
        Some(ANY_NODE) => ", which nodes share".into(),
        Some(owner) => format!(" of {}", escape(owner)),
        None => String::new(),
    };
    let mut lines = vec![format!(
        "{action} key {}{owner}",
        fingerprint(&changed.details.key)
    )];
    if is_revoked && !changed.nodes.is_empty() {
        lines.push(format!("nodes that use it: {}", all(&changed.nodes)));
    }
    if !changed.lost_models.is_empty() {
        lines.push(format!(
            "no other node in service has: {}",
            names(&changed.lost_models)
        ));
    }
    if !changed.offline.is_empty() {
        lines.push(format!(
            "these are down or cut off, and get the change when they return: {}",
            names(&changed.offline)
        ));
    }
    lines.join("\n")
}

/// Fails unless every running process has applied the change.
pub(crate) fn check_enforced(changed: &KeyChanged) -> Result<(), Failure> {
    let mut problems = Vec::new();
    if changed.details.revoked_at.is_some() && !changed.cannot_enforce.is_empty() {
        problems.push(format!(
            "the key is not locked out everywhere. These cannot enforce a revocation: {}. Each needs TLS with --tls-mode \
             require",
            all(&changed.cannot_enforce)
        ));
    }
    if !changed.unconfirmed.is_empty() {
        let undo = if changed.details.revoked_at.is_some() {
            ""
        } else {
            " --undo"
        };
        problems.push(format!(
            "these nodes have not confirmed the change: {}. Check their connection to the masters and their disks, and run \
             `mooncakectl certs revoke{undo} {}`",
            all(&changed.unconfirmed),
            fingerprint(&changed.details.key)
        ));
    }
    match problems.is_empty() {
        true => Ok(()),
        false => Err(Failure::Job(problems.join("\n"))),
    }
}

/// Lists all of the processes. Unlike [`names`], it omits none, because the operator must act on each.
fn all(processes: &[impl Display]) -> String {
    escape(&Vec::from_iter(processes.iter().map(ToString::to_string)).join(", ")).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_to_revoke_is_parsed_as_a_fingerprint_a_master_id_or_a_node_id() {
        for (text, key, master, node) in [
            ("3F9A1C0E7B2D4A65", Some("3F9A1C0E7B2D4A65"), None, None),
            ("3f:9a:1c:0e:7b:2d:4a:65", Some("3f9a1c0e7b2d4a65"), None, None),
            ("2", None, Some(2), None),
            ("master 2", None, Some(2), None),
            ("gpu1", None, None, Some("gpu1")),
            ("[::1]:50052", None, None, Some("[::1]:50052")),
        ] {
            let request = parse_key(text).unwrap();
            assert_eq!(
                (request.key.as_deref(), request.master, request.node.as_deref()),
                (key, master, node)
            );
        }
        assert!(parse_key("pki/missing.crt").unwrap_err().contains("cannot read"));
    }
}
