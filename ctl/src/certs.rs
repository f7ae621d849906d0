//! `certs`: keeps a cluster's certificate authority and certificates in a directory, and lists and revokes the keys in use.

mod directory;
mod issue;
mod list;
mod revoke;
mod subject;

pub(crate) use revoke::{check_enforced, describe};

use crate::{
    error::Failure,
    options::{Globals, Group},
};
use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the key and expiry of each connected master and node, and the revoked keys (the default)
    List,
    /// Create a certificate authority and the first certificates, all with new keys
    #[command(after_help = "\
Example:
  mooncakectl certs init pki --master 1=m1.example --master 2=m2.example --master 3=m3.example \\
      --host mooncake.example --node gpu1.example:50052 --node gpu2.example:50052

Give each process ca.crt and its own .crt and .key. Keep ca.key away from the cluster's machines.")]
    Init(issue::IssueArgs),
    /// Add or replace certificates. An existing one keeps its key and its host names
    Issue(issue::IssueArgs),
    /// Renew every certificate in a directory that expires soon, with the same key and names
    Renew(issue::RenewArgs),
    /// Lock a key out of the cluster, without a restart. Needs an admin token
    #[command(after_help = "\
Examples:
  mooncakectl certs revoke gpu1.example:50052
  mooncakectl certs revoke pki/master-2.crt
  mooncakectl certs revoke --undo 3f9a1c0e7b2d4a65

Exits with code 1 if some process does not enforce the revocation. It is stored all the same.")]
    Revoke(revoke::RevokeArgs),
}

pub(crate) async fn run(cli: &Globals, group: &Group<Command>) -> Result<(), Failure> {
    let format = cli.format(&group.output);
    match group.command.as_ref().unwrap_or(&Command::List) {
        Command::List => list::run(&cli.api()?, format).await,
        Command::Init(args) => issue::init(args, format),
        Command::Issue(args) => issue::issue(args, format),
        Command::Renew(args) => issue::renew(args, format),
        Command::Revoke(args) => revoke::run(&cli.api()?, args, format).await,
    }
}
