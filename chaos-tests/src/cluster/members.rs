//! Adds, replaces and retires masters, and runs the operator's commands that change the membership.

use super::{Cluster, READY_DEADLINE, Seat, loopback};
use crate::process::Process;
use anyhow::{Context, Result, ensure};
use mooncake_testing::Deadline;
use serde_json::Value;

impl Cluster {
    /// A Raft id that no master has used.
    fn unused_id(&self) -> u64 {
        let used = self.ids.iter().chain(self.retired.iter().map(|(id, _)| id));
        used.max().map_or(1, |id| id + 1)
    }

    /// Prepares another master on loopback with an unused id, and returns its index. It is not started, is in no
    /// `--initial-cluster`, and does not bootstrap.
    pub fn add_master(&mut self) -> Result<usize> {
        let directory = self.dir.join(format!("master-{}", self.unused_id()));
        let seat = Seat {
            address: loopback(),
            http: loopback(),
            namespace: None,
            directory,
        };
        self.add_master_at(seat)
    }

    /// Like [`Self::add_master`], with the given addresses and directory. Its other arguments are those of the first
    /// master.
    pub fn add_master_at(&mut self, seat: Seat) -> Result<usize> {
        let id = self.unused_id();
        let first = self.masters.first().context("there is no master to be like")?;
        let args = joining(
            first.args(),
            &[
                ("--node-id", &id.to_string()),
                ("--data-dir", &seat.directory.display().to_string()),
                ("--rpc-address", &seat.address),
                ("--http-address", &seat.http),
            ],
        );
        let process = first
            .successor(&self.dir, &format!("master-{id}"), args)
            .in_namespace(seat.namespace);
        self.masters.push(process);
        self.ids.push(id);
        self.data_dirs.push(seat.directory);
        self.endpoints.push(format!("http://{}", seat.http));
        self.rpc_addresses.push(seat.address);
        let master = self.masters.len() - 1;
        self.enroll_master(master)?;
        Ok(master)
    }

    /// Kills and retires the master that was added last. It must have left the cluster.
    pub fn retire_last_master(&mut self) -> Result<()> {
        let (mut process, id) = (self.masters.pop(), self.ids.pop());
        self.data_dirs.pop();
        self.endpoints.pop();
        self.rpc_addresses.pop();
        process.iter_mut().for_each(Process::kill);
        let retired = id.zip(process).context("there is no master")?;
        self.retired.push(retired);
        Ok(())
    }

    /// Replaces a master with a new one that has the same addresses, a new empty data directory and an unused id. The
    /// new master is not started, and is not a member yet. Returns the old id.
    pub fn renew_master(&mut self, master: usize) -> Result<u64> {
        let id = self.unused_id();
        let old = &mut self.masters[master];
        old.kill();
        let directory = self.data_dirs[master].with_file_name(format!("master-{id}"));
        let args = joining(
            old.args(),
            &[
                ("--node-id", &id.to_string()),
                ("--data-dir", &directory.display().to_string()),
            ],
        );
        let new = old.successor(&self.dir, &format!("master-{id}"), args);
        let old = std::mem::replace(old, new);
        let old_id = std::mem::replace(&mut self.ids[master], id);
        self.data_dirs[master] = directory;
        self.retired.push((old_id, old));
        self.enroll_master(master)?;
        Ok(old_id)
    }

    /// Runs a `mooncakectl` command with `--json` against all running masters. It retries until the command succeeds,
    /// as the manual allows, because there may be no leader or another change may be in progress.
    pub async fn operate(&mut self, args: &[&str]) -> Result<Value> {
        let deadline = Deadline::after(READY_DEADLINE);
        loop {
            let running: Vec<usize> = (0..self.masters.len())
                .filter(|&i| self.masters[i].is_running())
                .collect();
            let (code, out, err) = self.ctl(&running, &[args, &["--json"]].concat()).await?;
            if code == 0 {
                return serde_json::from_str(&out).with_context(|| format!("mooncakectl {args:?}: {out}"));
            }
            deadline
                .pause(|| format!("mooncakectl {args:?} ends with {code}: {err}"))
                .await?;
        }
    }

    /// Waits until a master's process responds, whether or not it is a member.
    pub async fn wait_live(&mut self, master: usize) -> Result<()> {
        let url = format!("{}/livez", self.endpoints[master]);
        let deadline = Deadline::after(READY_DEADLINE);
        while self.http.get(&url).send().await.is_err() {
            let process = &mut self.masters[master];
            ensure!(
                process.is_running(),
                "the master has exited\n{}",
                process.log_tail()
            );
            deadline
                .pause(|| format!("the master responds\n{}", process.log_tail()))
                .await?;
        }
        Ok(())
    }
}

/// Derives a joining master's arguments from those of an existing one: drops the bootstrap flags, and applies
/// `changed`.
fn joining(of: &[String], changed: &[(&str, &str)]) -> Vec<String> {
    let mut args = Vec::new();
    let mut of = of.iter();
    while let Some(arg) = of.next() {
        match arg.as_str() {
            "--bootstrap" => {}
            "--initial-cluster" => {
                of.next();
            }
            flag => match changed.iter().find(|(name, _)| *name == flag) {
                Some((name, value)) => {
                    args.extend([(*name).to_owned(), (*value).to_owned()]);
                    of.next();
                }
                None => args.push(arg.clone()),
            },
        }
    }
    args
}

#[cfg(test)]
mod tests {
    use super::{super::strings, *};

    #[test]
    fn joining_master_keeps_other_flags_but_drops_bootstrap_flags() {
        let of = strings(&[
            "--node-id",
            "1",
            "--data-dir",
            "/a",
            "--initial-cluster",
            "1=h:1/h:2",
            "--bootstrap",
            "--cluster-secret-file",
            "/s",
        ]);
        assert_eq!(
            joining(&of, &[("--node-id", "4"), ("--data-dir", "/b")]),
            strings(&[
                "--node-id",
                "4",
                "--data-dir",
                "/b",
                "--cluster-secret-file",
                "/s"
            ])
        );
    }
}
