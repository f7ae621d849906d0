//! The subject of a certificate, as the command line gives it.

use crate::options::parse_node;
use mooncake_tls::{ANY_NODE, Identity};
use rustls::pki_types::ServerName;

#[derive(Clone, Debug)]
pub(super) struct Subject {
    /// The subject's identity in the cluster. `None` for a server that is not a member.
    pub identity: Option<Identity>,
    /// The name of the subject's files, without `.crt` or `.key`.
    pub file_stem: String,
    pub hosts: Vec<String>,
}

impl Subject {
    pub(super) fn is_master(&self) -> bool {
        matches!(self.identity, Some(Identity::Master(_)))
    }
}

pub(super) fn parse_host(text: &str) -> Result<String, String> {
    let host = text.trim().trim_matches(['[', ']']).trim_end_matches('.');
    match ServerName::try_from(host.trim_prefix("*.")) {
        Ok(_) => Ok(host.to_ascii_lowercase()),
        Err(_) => Err(format!(
            "{host:?} is not a host name or IP address. Leave out the scheme and the port"
        )),
    }
}

fn split_hosts(text: &str) -> Result<(&str, Vec<String>), String> {
    let (id, hosts) = text.split_once('=').unwrap_or((text, ""));
    let hosts: Result<_, _> = hosts.split_terminator(',').map(parse_host).collect();
    Ok((id.trim(), hosts?))
}

pub(super) fn parse_master(text: &str) -> Result<Subject, String> {
    let (id, hosts) = split_hosts(text)?;
    let id: std::num::NonZeroU64 = id
        .parse()
        .map_err(|_| "start with the master's --node-id, e.g. 1=m1.example")?;
    Ok(Subject {
        identity: Some(Identity::Master(id.to_string())),
        file_stem: format!("master-{id}"),
        hosts,
    })
}

pub(super) fn parse_client(text: &str) -> Result<Subject, String> {
    let (id, mut hosts) = split_hosts(text)?;
    let mut file_stem = "node".to_owned();
    if id != ANY_NODE {
        parse_node(id)?;
        hosts.extend(id.rsplit_once(':').and_then(|(host, _)| parse_host(host).ok()));
        file_stem = format!("node-{}", id.replace(':', "_").replace(['[', ']'], ""));
    }
    Ok(Subject {
        identity: Some(Identity::Node(id.into())),
        file_stem,
        hosts,
    })
}

pub(super) fn parse_server(text: &str) -> Result<Subject, String> {
    let (name, mut hosts) = split_hosts(text)?;
    let name = parse_host(name)?;
    let file_stem = format!("server-{}", name.replace([':', '*'], "_"));
    hosts.push(name);
    Ok(Subject {
        identity: None,
        file_stem,
        hosts,
    })
}

/// Parses a list of nodes in the form of `--node`, separated by lines or spaces. `#` starts a comment.
pub(super) fn parse_clients(text: &str) -> Result<Vec<Subject>, String> {
    let lines = text.lines().zip(1..);
    let words = lines.flat_map(|(line, number)| {
        let content = line.split('#').next().unwrap_or_default();
        content.split_whitespace().map(move |word| (word, number))
    });
    words
        .map(|(word, number)| parse_client(word).map_err(|why| format!("line {number}: {why}")))
        .collect()
}
