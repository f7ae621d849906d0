//! `certs init`, `certs issue` and `certs renew`, which need no cluster.

use super::{
    directory::{Directory, NewFile},
    subject::{Subject, parse_client, parse_clients, parse_host, parse_master, parse_server},
};
use crate::{
    error::Failure,
    output::{self, Format, names, note},
};
use anyhow::{anyhow, bail, ensure};
use clap::Args;
use jiff::Timestamp;
use mooncake_proto::text::escape;
use mooncake_runtime::{input, units};
use mooncake_tls::{
    Certificate,
    authority::{Authority, CA_LIFETIME, generate_key},
    read_certificates,
};
use std::{collections::BTreeSet, path::PathBuf, time::Duration};

/// The shipped load balancer configurations require this name in every master's certificate.
const MASTER_NAME: &str = "mooncake-master";
const MAX_NODES_FILE_BYTES: u64 = 4 << 20;

#[derive(Debug, Args)]
pub(crate) struct IssueArgs {
    /// Directory for the authority and the certificates
    #[arg(value_parser = input::path())]
    dir: PathBuf,
    /// A master's id and the names or IP addresses that HTTPS callers use for it; repeatable
    #[arg(long, value_name = "ID[=HOST,...]", value_parser = parse_master)]
    master: Vec<Subject>,
    /// A node's id, or '*' for a certificate that all nodes share, and further names for it; repeatable
    #[arg(long, value_name = "NODE[=HOST,...]", value_parser = parse_client)]
    node: Vec<Subject>,
    /// A file with one value of --node on each line. '#' starts a comment
    #[arg(long, value_name = "FILE", value_parser = input::path())]
    nodes_file: Option<PathBuf>,
    /// The name of a load balancer, and further names for it. Its certificate cannot join the cluster; repeatable
    #[arg(long, value_name = "NAME[=HOST,...]", value_parser = parse_server)]
    server: Vec<Subject>,
    /// A name to add to every --master, such as the load balancer's; repeatable
    #[arg(long, value_name = "HOST", value_delimiter = ',', value_parser = parse_host, requires = "master")]
    host: Vec<String>,
    /// Lifetime of the certificates. The authority lasts 3650d
    #[arg(long, value_name = "DURATION", default_value = "365d", value_parser = parse_lifetime)]
    valid_for: Duration,
}

#[derive(Debug, Args)]
pub(crate) struct RenewArgs {
    /// Directory with the authority and the certificates. It needs no other key than ca.key
    #[arg(value_parser = input::path())]
    dir: PathBuf,
    /// Renew the certificates that expire within this time, or have expired
    #[arg(long, value_name = "DURATION", default_value = "30d", value_parser = parse_period)]
    within: Duration,
    /// Lifetime of the new certificates
    #[arg(long, value_name = "DURATION", default_value = "365d", value_parser = parse_period)]
    valid_for: Duration,
}

fn parse_lifetime(text: &str) -> Result<Duration, String> {
    Some(units::positive_duration(text)?)
        .filter(|lifetime| *lifetime <= CA_LIFETIME)
        .ok_or_else(|| "the maximum is 3650d".into())
}

/// Parses a validity period. Refuses `12m` and `365`, which other durations read as minutes and seconds, because here
/// people mean months and days.
fn parse_period(text: &str) -> Result<Duration, String> {
    match text
        .trim()
        .ends_with(|c: char| c.eq_ignore_ascii_case(&'m') || c.is_ascii_digit())
    {
        true => Err("give a unit of s, min, h, d or w, such as 30d".into()),
        false => parse_lifetime(text),
    }
}

pub(super) fn init(args: &IssueArgs, format: Format) -> Result<(), Failure> {
    let dir = Directory(&args.dir);
    let prepare = || {
        ensure!(
            !dir.certificate_path("ca").exists(),
            "{} already holds a certificate authority. Use `mooncakectl certs issue`, or another directory",
            args.dir.display()
        );
        let keys = dir.stems(".key")?;
        ensure!(
            keys.is_empty(),
            "{} still holds keys, which a new authority must not certify: {}. Delete them, or use another directory",
            args.dir.display(),
            names(keys.iter().map(|stem| format!("{stem}.key")))
        );
        let key = generate_key()?;
        let certificate = Authority::create(&key)?;
        let issued = args.certify(&Authority::open(&certificate, &key)?, &args.subjects()?)?;
        let own = [dir.new_key("ca", key), dir.new_certificate("ca", certificate)];
        Ok(own.into_iter().chain(issued).collect())
    };
    write(&dir, prepare(), format)
}

pub(super) fn issue(args: &IssueArgs, format: Format) -> Result<(), Failure> {
    let dir = Directory(&args.dir);
    let subjects = args.subjects().map_err(usage)?;
    if subjects.is_empty() {
        return Err(Failure::usage(
            "nothing to issue. Pass --master, --node, --nodes-file or --server",
        ));
    }
    let keys = subjects.iter().map(|subject| dir.key_path(&subject.file_stem));
    let reused = Vec::from_iter(keys.filter(|path| path.exists()));
    write(
        &dir,
        dir.authority()
            .and_then(|authority| args.certify(&authority, &subjects)),
        format,
    )?;
    if !reused.is_empty() {
        note(format!(
            "reused {}. If a key has leaked or is revoked, delete its file and repeat the command",
            names(reused.iter().map(|path| path.display()))
        ));
    }
    Ok(())
}

/// Renews every certificate that it can, and then fails if one that expires soon remains.
pub(super) fn renew(args: &RenewArgs, format: Format) -> Result<(), Failure> {
    let dir = Directory(&args.dir);
    let authority = dir.authority().map_err(usage)?;
    let due = Timestamp::now().as_second() + args.within.as_secs() as i64;
    let renew_if_due = |stem: &str| {
        let chain = read_certificates(&dir.certificate_path(stem)).map_err(anyhow::Error::msg)?;
        let expiry = Certificate::parse(&chain[0])
            .map_err(anyhow::Error::msg)?
            .not_after;
        (expiry <= due)
            .then(|| authority.renew(stem, &chain[0], args.valid_for))
            .transpose()
    };
    let (mut files, mut problems) = (Vec::new(), Vec::new());
    for stem in dir
        .stems(".crt")
        .map_err(usage)?
        .iter()
        .filter(|stem| *stem != "ca")
    {
        match renew_if_due(stem) {
            Ok(certificate) => files.extend(certificate.map(|text| dir.new_certificate(stem, text))),
            Err(why) => problems.push(format!(
                "cannot renew {stem}.crt: {why:#}. Issue it again, or move it out of the directory"
            )),
        }
    }
    if authority.expiry().map_err(usage)? <= due {
        problems.push(
            "the authority itself expires within that time. Replace it with `mooncakectl certs init`".into(),
        );
    }
    write(&dir, Ok(files), format)?;
    match problems.is_empty() {
        true => Ok(()),
        false => Err(Failure::Job(
            Vec::from_iter(problems.iter().map(|text| escape(text))).join("\n"),
        )),
    }
}

impl IssueArgs {
    fn subjects(&self) -> anyhow::Result<Vec<Subject>> {
        let mut subjects = [&self.master[..], &self.node, &self.server].concat();
        if let Some(path) = &self.nodes_file {
            let text = input::read_text(path, MAX_NODES_FILE_BYTES).and_then(|text| parse_clients(&text));
            let listed = text.map_err(|why| anyhow!("--nodes-file {}: {why}", path.display()))?;
            ensure!(
                !listed.is_empty(),
                "--nodes-file {} names no node",
                path.display()
            );
            subjects.extend(listed);
        }
        let mut stems = BTreeSet::new();
        if let Some(twice) = subjects.iter().find(|subject| !stems.insert(&subject.file_stem)) {
            bail!(
                "{} is given twice. List all its hosts in one place",
                twice.file_stem
            );
        }
        Ok(subjects)
    }

    /// Prepares a certificate for each subject, and a key for each subject that has none.
    fn certify(&self, authority: &Authority, subjects: &[Subject]) -> anyhow::Result<Vec<NewFile>> {
        let (dir, mut files) = (Directory(&self.dir), Vec::new());
        for subject in subjects {
            let stem = &subject.file_stem;
            let mut hosts = [subject.hosts.clone(), dir.hosts(stem)?].concat();
            // Only masters get these host names, because whoever has them can pose as the API.
            if subject.is_master() {
                hosts.extend(self.host.iter().cloned().chain([MASTER_NAME.into()]));
            } else if hosts.iter().any(|host| host == MASTER_NAME) {
                bail!(
                    "{stem} cannot have the name {MASTER_NAME}, by which load balancers recognize a master. Leave it out"
                );
            }
            let key = match dir.key(stem)? {
                Some(key) => key,
                None => {
                    let key = generate_key()?;
                    files.push(dir.new_key(stem, key.clone()));
                    key
                }
            };
            let certificate =
                authority.issue(stem, subject.identity.as_ref(), hosts, self.valid_for, &key)?;
            files.push(dir.new_certificate(stem, certificate));
        }
        Ok(files)
    }
}

/// Writes the files, and prints their paths.
fn write(dir: &Directory<'_>, files: anyhow::Result<Vec<NewFile>>, format: Format) -> Result<(), Failure> {
    let files = files.map_err(usage)?;
    dir.write(&files).map_err(usage)?;
    let paths = Vec::from_iter(files.iter().map(|file| file.path.to_string_lossy()));
    match format {
        Format::Json => output::print(format, &serde_json::json!({ "files": paths }), |_| String::new()),
        Format::Table => paths.iter().for_each(|path| println!("{}", escape(path))),
    }
    Ok(())
}

fn usage(error: anyhow::Error) -> Failure {
    Failure::usage(format!("{error:#}"))
}
