//! A hub whose repositories a test can push to. Like the public one, it ignores letter case and redirects former names.

use axum::{
    Json,
    body::HttpBody,
    extract::{Request, State},
    http::StatusCode,
    response::{IntoResponse, Redirect, Response},
};
use mooncake_proto::digest::Digest;
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::{collections::BTreeMap, sync::Arc};

pub(crate) const REPO: &str = "Org/m";

type Files = BTreeMap<String, Vec<u8>>;

#[derive(Default)]
pub(crate) struct Upstream {
    /// The commit and its files, by branch, tag and commit.
    revisions: BTreeMap<String, (String, Files)>,
    pub(crate) is_down: bool,
    /// Further fields of the repository's description, such as its format.
    pub(crate) facts: serde_json::Map<String, Value>,
    /// The files that are only in Xet, each with its hash.
    pub(crate) xet_hashes: BTreeMap<String, String>,
    /// Whether `Org/other` redirects as a former name. Otherwise it is a separate repository with the same revisions.
    pub(crate) redirects_other: bool,
    /// Bytes sent of each file, without the probes of a listing.
    pub(crate) sent: BTreeMap<String, usize>,
}

impl Upstream {
    /// Adds a commit with new content: 2 MiB for weights, and a few bytes for other files.
    pub(crate) fn push(&mut self, name: &str, paths: &str) -> String {
        let commit = Digest::new(rand::random()).to_string()[..40].to_owned();
        let content = |path: &str| match !path.ends_with(".json") {
            true => rand::random::<[u8; 32]>().repeat(1 << 16),
            false => commit.clone().into_bytes(),
        };
        let files = Files::from_iter(paths.split(' ').map(|path| (path.to_owned(), content(path))));
        self.push_files(name, &commit, files);
        commit
    }

    pub(crate) fn push_files(&mut self, name: &str, commit: &str, files: Files) {
        for name in [name, commit] {
            self.revisions.insert(name.into(), (commit.into(), files.clone()));
        }
    }

    pub(crate) fn file(&self, revision: &str, path: &str) -> Vec<u8> {
        self.revisions[revision].1[path].clone()
    }
}

pub(crate) async fn respond(State(upstream): State<Arc<Mutex<Upstream>>>, request: Request) -> Response {
    let (mut upstream, uri) = (upstream.lock(), request.uri().to_string());
    let missing = |code| (StatusCode::NOT_FOUND, [("x-error-code", code)]).into_response();
    if upstream.is_down {
        return StatusCode::SERVICE_UNAVAILABLE.into_response();
    }
    if let Some(former) = ["/org/m/", "/former/"]
        .into_iter()
        .chain(upstream.redirects_other.then_some("/Org/other/"))
        .find(|former| uri.contains(former))
    {
        return Redirect::temporary(&uri.replacen(former, &format!("/{REPO}/"), 1)).into_response();
    }
    let path = request.uri().path().trim_start_matches("/api/models");
    let repo = if path.starts_with("/Org/other/") {
        "Org/other"
    } else {
        REPO
    };
    let Some(rest) = path.strip_prefix(&format!("/{repo}/")) else {
        return missing("RepoNotFound");
    };
    let parts = Vec::from_iter(rest.splitn(3, '/'));
    let Some((commit, files)) = upstream.revisions.get(parts[1]) else {
        return missing("RevisionNotFound");
    };
    match parts[0] {
        "revision" => {
            let mut description = json!({"id": repo, "sha": commit, "pipeline_tag": "text-generation"});
            upstream
                .facts
                .iter()
                .for_each(|(key, value)| description[key] = value.clone());
            Json(description).into_response()
        }
        "tree" => {
            let entry = |(path, data): (&String, &Vec<u8>)| {
                let mut entry = json!({"type": "file", "path": path, "size": data.len(), "oid": commit});
                if let Some(hash) = upstream.xet_hashes.get(path) {
                    entry["xetHash"] = json!(hash);
                } else if commit.len() == 64 && path.ends_with(".json") {
                    let blob = [format!("blob {}\0", data.len()).as_bytes(), data].concat();
                    entry["oid"] = json!(Digest::sha256(&blob).to_string());
                } else {
                    entry["lfs"] = json!({"oid": Digest::sha256(data).to_string()});
                }
                entry
            };
            Json(Vec::from_iter(files.iter().map(entry))).into_response()
        }
        _ => {
            let response = crate::sources::ranged(&request, &files[parts[2]]);
            let size = response.size_hint().lower() as usize;
            if size > 1 && request.method() == "GET" {
                *upstream.sent.entry(parts[2].into()).or_default() += size;
            }
            response
        }
    }
}
