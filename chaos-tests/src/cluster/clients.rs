//! Replaces a cluster's clients, and waits for them to be ready.

use super::Cluster;
use anyhow::{Context, Result, ensure};
use std::fs;

impl Cluster {
    /// Kills a client and empties its store. With `new_id` it also gets a new node id, at the same addresses.
    pub fn renew_client(&mut self, client: usize, new_id: bool) -> Result<()> {
        self.clients[client].kill();
        fs::remove_dir_all(&self.roots[client])?;
        fs::create_dir(&self.roots[client])?;
        if new_id {
            let node = &mut self.nodes[client];
            let (host, port) = node.rsplit_once(':').context("the node id has no port")?;
            *node = format!("{host}:{}", port.parse::<u16>()? + 1);
            let args = self.clients[client].args_mut();
            let flag = args.iter().position(|arg| arg == "--node-id");
            args[flag.context("the client has no --node-id")? + 1].clone_from(node);
            self.enroll_client(client)?;
        }
        Ok(())
    }

    /// Waits until the client itself reports that it is ready.
    pub async fn wait_client_ready(&mut self, client: usize) -> Result<()> {
        self.wait(async |cluster| cluster.client_ready(client).await)
            .await
    }

    pub(super) async fn client_ready(&self, client: usize) -> Result<()> {
        let url = format!("{}/readyz", self.client_endpoints[client]);
        let status = self.http.get(url).send().await?.status();
        ensure!(status.is_success(), "client {client} responds with {status}");
        Ok(())
    }
}
