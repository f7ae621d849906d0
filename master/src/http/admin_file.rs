//! Reads and reloads `--admin-token-file`.

use crate::context::MasterContext;
use mooncake_proto::digest::Digest;
use mooncake_runtime::{
    input::read_text,
    task::{spawn, spawn_blocking},
};
use parking_lot::Mutex;
use std::{
    ops::RangeInclusive,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

const MAX_FILE_BYTES: u64 = 16 << 10;
const MAX_TOKENS: usize = 8;
const TOKEN_LENGTH: RangeInclusive<usize> = 16..=1024;
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct AdminFile {
    path: PathBuf,
    hashes: Vec<Digest>,
}

impl AdminFile {
    pub fn read(path: &Path) -> Result<Self, String> {
        let hashes = read_text(path, MAX_FILE_BYTES)
            .and_then(|text| parse(&text))
            .map_err(|why| {
                format!(
                    "cannot use --admin-token-file {}: {why}. The file needs one token per line, such as the \
                     output of 'openssl rand -hex 32'",
                    path.display()
                )
            })?;
        Ok(Self {
            path: path.to_owned(),
            hashes,
        })
    }

    /// Enables tokens, and follows changes to the file until the master stops. Returns `None` for a pipe, which can be
    /// read only once.
    pub fn enforce(self, ctx: &Arc<MasterContext>) -> Option<Reloader> {
        ctx.sessions.set_admin_tokens(self.hashes);
        let reloader = self.path.is_file().then(|| Reloader {
            ctx: ctx.clone(),
            path: self.path,
            last_error: Arc::default(),
        })?;
        spawn(
            ctx.stopping
                .clone()
                .run_until_cancelled_owned(reloader.clone().poll()),
        );
        Some(reloader)
    }
}

#[derive(Clone)]
pub(crate) struct Reloader {
    ctx: Arc<MasterContext>,
    path: PathBuf,
    last_error: Arc<Mutex<Option<String>>>,
}

impl Reloader {
    /// Reads the file again, and keeps the previous tokens if that fails. This blocks.
    pub fn reload(&self) {
        let (sessions, mut last_error) = (&self.ctx.sessions, self.last_error.lock());
        let read = AdminFile::read(&self.path);
        match &read {
            Ok(file) if file.hashes != *sessions.admin_tokens() => {
                sessions.set_admin_tokens(file.hashes.clone());
                tracing::info!(tokens = file.hashes.len(), "reloaded the admin token file");
            }
            Err(error) if last_error.as_ref() != Some(error) => {
                tracing::error!("{error}. The previous tokens remain valid");
            }
            _ => {}
        }
        *last_error = read.err();
    }

    async fn poll(self) {
        loop {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            let reloader = self.clone();
            let _ = spawn_blocking(move || reloader.reload()).await;
        }
    }
}

/// Returns the hashes of the file's tokens. Errors never quote the file's content.
fn parse(text: &str) -> Result<Vec<Digest>, String> {
    let mut hashes = Vec::new();
    for (number, line) in (1..).zip(text.lines().map(str::trim)) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        if line.starts_with(['"', '\'']) || !line.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(format!(
                "line {number} has quotes, spaces or characters other than printable ASCII"
            ));
        }
        if !TOKEN_LENGTH.contains(&line.len()) {
            let (min, max) = TOKEN_LENGTH.into_inner();
            return Err(format!(
                "line {number} has {} characters, but a token needs {min} to {max}",
                line.len()
            ));
        }
        hashes.push(Digest::sha256(line.as_bytes()));
    }
    match hashes.len() {
        1..=MAX_TOKENS => Ok(hashes),
        count => Err(format!("it has {count} tokens, but needs 1 to {MAX_TOKENS}")),
    }
}
