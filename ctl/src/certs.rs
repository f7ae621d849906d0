//! `certs`: keeps a cluster's certificate authority and certificates in a directory.

use crate::{atomic_file, error::Failure, options::parse_node};
use clap::{Args, Subcommand};
use mooncake_proto::text::escape;
use mooncake_runtime::{input, units};
use mooncake_tls::authority::{Authority, CA_LIFETIME, generate_key};
use mooncake_tls::{ANY_NODE, Identity, read_certificates, read_pem};
use rcgen::KeyPair;
use rustls::pki_types::ServerName;
use std::{
    collections::BTreeSet,
    fs,
    net::IpAddr,
    path::{Path, PathBuf},
    time::Duration,
};
use x509_parser::extensions::GeneralName;

/// The shipped load balancer configurations require this name in every master's certificate.
const MASTER_NAME: &str = "mooncake-master";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a certificate authority and the first certificates
    #[command(after_help = "\
Example:
  mooncakectl certs init pki --master 1=m1.example --master 2=m2.example --master 3=m3.example \\
      --host mooncake.example --node gpu1.example:50052 --node gpu2.example:50052

Give each process ca.crt and its own .crt and .key. Keep ca.key away from the cluster's machines.")]
    Init(Request),
    /// Add or renew certificates. A renewal keeps the key and the host names
    Issue(Request),
}

#[derive(Debug, Args)]
pub(crate) struct Request {
    /// Directory for the authority and the certificates
    #[arg(value_parser = input::path())]
    dir: PathBuf,
    /// A master's id and the names or IP addresses that HTTPS callers use for it; repeatable
    #[arg(long, value_name = "ID[=HOST,...]", value_parser = parse_master)]
    master: Vec<Subject>,
    /// A node's id, or '*' for a certificate that all nodes share, and further names for it; repeatable
    #[arg(long, value_name = "NODE[=HOST,...]", value_parser = parse_client)]
    node: Vec<Subject>,
    /// A name to add to every --master, such as the load balancer's; repeatable
    #[arg(long, value_name = "HOST", value_delimiter = ',', value_parser = parse_host, requires = "master")]
    host: Vec<String>,
    /// Lifetime of the certificates. The authority lasts 3650d
    #[arg(long, value_name = "DURATION", default_value = "365d", value_parser = parse_lifetime)]
    valid_for: Duration,
}

#[derive(Clone, Debug)]
struct Subject {
    identity: Identity,
    file_stem: String,
    hosts: Vec<String>,
}

fn parse_lifetime(text: &str) -> Result<Duration, String> {
    Some(units::positive_duration(text)?)
        .filter(|lifetime| *lifetime <= CA_LIFETIME)
        .ok_or_else(|| "the maximum is 3650d".into())
}

fn parse_host(text: &str) -> Result<String, String> {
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

fn parse_master(text: &str) -> Result<Subject, String> {
    let (id, hosts) = split_hosts(text)?;
    let id: std::num::NonZeroU64 = id
        .parse()
        .map_err(|_| "start with the master's --node-id, e.g. 1=m1.example")?;
    Ok(Subject {
        identity: Identity::Master(id.to_string()),
        file_stem: format!("master-{id}"),
        hosts,
    })
}

fn parse_client(text: &str) -> Result<Subject, String> {
    let (id, mut hosts) = split_hosts(text)?;
    let mut file_stem = "node".to_owned();
    if id != ANY_NODE {
        parse_node(id)?;
        hosts.extend(id.rsplit_once(':').and_then(|(host, _)| parse_host(host).ok()));
        file_stem = format!("node-{}", id.replace(':', "_").replace(['[', ']'], ""));
    }
    Ok(Subject {
        identity: Identity::Node(id.into()),
        file_stem,
        hosts,
    })
}

pub(crate) fn run(command: &Command, json: bool) -> Result<(), Failure> {
    let files = write_all(command).map_err(|e| Failure::usage(format!("{e:#}")))?;
    let files: Vec<_> = files.iter().map(|path| path.to_string_lossy()).collect();
    if json {
        println!("{}", serde_json::json!({ "files": files }));
    } else {
        files.iter().for_each(|path| println!("{}", escape(path)));
    }
    Ok(())
}

fn write_all(command: &Command) -> anyhow::Result<Vec<PathBuf>> {
    let (Command::Init(request) | Command::Issue(request)) = command;
    let subjects = || request.master.iter().chain(&request.node);
    let mut stems = BTreeSet::new();
    if let Some(twice) = subjects().find(|subject| !stems.insert(&subject.file_stem)) {
        anyhow::bail!(
            "{} is given twice. List all its hosts in one flag",
            twice.file_stem
        );
    }
    let mut dir = Directory {
        path: &request.dir,
        written: Vec::new(),
    };
    match command {
        Command::Init(_) => dir.create_authority()?,
        Command::Issue(_) => anyhow::ensure!(!stems.is_empty(), "nothing to issue. Pass --master or --node"),
    }
    let authority = dir.authority()?;
    for subject in subjects() {
        let mut hosts = subject.hosts.clone();
        hosts.extend(dir.previous_hosts(&subject.file_stem)?);
        // A node that held these names could pose as the API.
        if matches!(subject.identity, Identity::Master(_)) {
            hosts.extend(request.host.iter().cloned().chain([MASTER_NAME.into()]));
        }
        let (stem, key) = (&subject.file_stem, dir.key(&subject.file_stem)?);
        let certificate = authority.issue(stem, &subject.identity, hosts, request.valid_for, &key)?;
        dir.write(&format!("{stem}.crt"), &certificate, 0o644)?;
    }
    Ok(dir.written)
}

struct Directory<'a> {
    path: &'a Path,
    written: Vec<PathBuf>,
}

impl Directory<'_> {
    fn create_authority(&mut self) -> anyhow::Result<()> {
        anyhow::ensure!(
            !self.path.join("ca.crt").exists(),
            "{} already holds a certificate authority. Use `mooncakectl certs issue`, or another directory",
            self.path.display()
        );
        let certificate = Authority::create(&self.key("ca")?)?;
        self.write("ca.crt", &certificate, 0o644)
    }

    fn authority(&self) -> anyhow::Result<Authority> {
        let advise = |why| anyhow::anyhow!("{why}. Pass the directory that `mooncakectl certs init` created");
        let key = read_key(&self.path.join("ca.key")).map_err(advise)?;
        let path = self.path.join("ca.crt");
        let bundle = read_certificates(&path)
            .and_then(|_| read_pem(&path))
            .map_err(advise)?;
        Authority::open(&bundle, &key).map_err(|error| advise(error.to_string()))
    }

    /// The host names in the certificate that is being renewed, if any.
    fn previous_hosts(&self, stem: &str) -> anyhow::Result<Vec<String>> {
        let path = self.path.join(format!("{stem}.crt"));
        if !path.exists() {
            return Ok(Vec::new());
        }
        let damaged = || {
            anyhow::anyhow!(
                "cannot read the names in {}. Delete it and list them again",
                path.display()
            )
        };
        let chain = read_certificates(&path).map_err(|_| damaged())?;
        let (_, certificate) = x509_parser::parse_x509_certificate(&chain[0]).map_err(|_| damaged())?;
        let names = certificate.subject_alternative_name().map_err(|_| damaged())?;
        let hosts = names
            .iter()
            .flat_map(|names| &names.value.general_names)
            .filter_map(|name| match *name {
                GeneralName::DNSName(host) => Some(host.into()),
                GeneralName::IPAddress(&[a, b, c, d]) => Some(IpAddr::from([a, b, c, d]).to_string()),
                GeneralName::IPAddress(bytes) => {
                    Some(IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_string())
                }
                _ => None,
            });
        Ok(hosts.collect())
    }

    /// The existing key, or a new one.
    fn key(&mut self, stem: &str) -> anyhow::Result<String> {
        let name = format!("{stem}.key");
        if self.path.join(&name).exists() {
            return read_key(&self.path.join(name)).map_err(anyhow::Error::msg);
        }
        let key = generate_key()?;
        self.write(&name, &key, 0o600)?;
        Ok(key)
    }

    /// Replaces the file atomically, because a running process may be watching it.
    fn write(&mut self, name: &str, text: &str, mode: u32) -> anyhow::Result<()> {
        let path = self.path.join(name);
        fs::create_dir_all(self.path).map_err(|e| anyhow::anyhow!("cannot write {}: {e}", path.display()))?;
        atomic_file::write(&path, text, Some(mode))?;
        self.written.push(path);
        Ok(())
    }
}

fn read_key(path: &Path) -> Result<String, String> {
    let pem = read_pem(path)?;
    KeyPair::from_pem(&pem)
        .map(|_| pem)
        .map_err(|e| format!("{} is not a PKCS #8 key: {e}", path.display()))
}
