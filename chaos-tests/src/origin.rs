//! Serves one directory as a web server, a Hugging Face hub, an S3 bucket and an OCI registry on one port.

use crate::{process::Process, testbed::Testbed};
use anyhow::Result;
use axum::{
    Json, Router,
    body::Body,
    extract::{Request, State},
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use futures_util::stream;
use serde_json::{Value, json};
use std::{fs::File, net::SocketAddrV4, os::unix::fs::FileExt, path::PathBuf, sync::Arc};
use tokio::{net::TcpListener, task::JoinSet};

/// The model's name on the hub and in the registry.
pub const REPOSITORY: &str = "org/model";
/// The model's location in the bucket.
pub const BUCKET_URL: &str = "s3://bucket/model/";
/// The only commit of the repository.
pub const COMMIT: &str = "0123456789abcdef0123456789abcdef01234567";
const PORT: u16 = 8001;
const FRAME_BYTES: u64 = 256 << 10;

/// A file that the origin serves.
#[allow(missing_docs)]
pub struct Served {
    pub path: PathBuf,
    pub name: String,
    pub size_bytes: u64,
    pub sha256: String,
}

/// A running origin server, which stops when it is dropped.
pub struct Origin {
    /// Where it listens.
    pub address: SocketAddrV4,
    _server: JoinSet<std::io::Result<()>>,
}

impl Origin {
    /// Listens on one of the testbed's hosts.
    pub async fn start(bed: &mut Testbed, host: &str, files: Vec<Served>) -> Result<Self> {
        let host = bed.network.host_mut(host)?;
        let (address, runtime) = (SocketAddrV4::new(host.address, PORT), host.runtime()?);
        let listener = runtime.spawn(TcpListener::bind(address)).await??;
        let app = Router::new().fallback(respond).with_state(files.into());
        let mut server = JoinSet::new();
        server.spawn_on(axum::serve(listener, app).into_future(), runtime);
        Ok(Self {
            address,
            _server: server,
        })
    }

    /// Its URL as a web server.
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// The variables that direct a client of the hub or the bucket here.
    pub fn environment(&self) -> [(&'static str, String); 7] {
        [
            ("HF_ENDPOINT", self.url()),
            ("AWS_ENDPOINT_URL", self.url()),
            ("S3_ENDPOINT_URL", self.url()),
            ("AWS_REGION", "us-east-1".into()),
            ("AWS_ACCESS_KEY_ID", "benchmark".into()),
            ("AWS_SECRET_ACCESS_KEY", "benchmark".into()),
            ("no_proxy", "*".into()),
        ]
    }

    /// Lets a node read this origin, from its next start on.
    pub fn admit(&self, node: &mut Process) {
        for (name, value) in self.environment() {
            node.set_env(name, value);
        }
        let sources = [self.url(), "hf://".into(), BUCKET_URL.into(), "oci://".into()];
        let args = node.args_mut();
        args.extend(sources.map(|source| format!("--allow-source={source}")));
        args.push(format!("--plain-http-registry={}", self.address));
    }
}

async fn respond(State(files): State<Arc<[Served]>>, request: Request) -> Response {
    let path = request.uri().path();
    let last = path.rsplit('/').next().unwrap_or_default();
    let is_named = |file: &&Served| file.name == last || last.strip_prefix("sha256:") == Some(&file.sha256);
    let each = |describe: fn(&Served) -> Value| Vec::from_iter(files.iter().map(describe));
    match files.iter().find(is_named) {
        Some(file) => content(file, &request).unwrap_or_else(|_| StatusCode::BAD_REQUEST.into_response()),
        None if path.contains("/tree/") => Json(each(|file| {
            let lfs = json!({"oid": file.sha256, "size": file.size_bytes, "pointerSize": 134});
            json!({"type": "file", "path": file.name, "size": file.size_bytes, "oid": COMMIT, "lfs": lfs})
        }))
        .into_response(),
        None if path.starts_with("/api/models/") => {
            let siblings = each(|file| json!({"rfilename": file.name}));
            Json(json!({"id": REPOSITORY, "sha": COMMIT, "siblings": siblings})).into_response()
        }
        None if path.contains("/manifests/") => {
            let layers = each(|file| {
                json!({"mediaType": "application/octet-stream", "digest": format!("sha256:{}", file.sha256),
                    "size": file.size_bytes, "annotations": {"org.opencontainers.image.title": file.name}})
            });
            let kind = "application/vnd.oci.image.manifest.v1+json";
            Json(json!({"schemaVersion": 2, "mediaType": kind, "layers": layers})).into_response()
        }
        None if path.trim_end_matches('/') == "/bucket" => objects(&files).into_response(),
        None => StatusCode::NOT_FOUND.into_response(),
    }
}

fn objects(files: &[Served]) -> String {
    let contents = String::from_iter(files.iter().map(|file| {
        format!(
            "<Contents><Key>model/{}</Key><Size>{}</Size><ETag>\"{}\"</ETag>\
             <LastModified>2020-01-01T00:00:00.000Z</LastModified></Contents>",
            file.name, file.size_bytes, file.sha256
        )
    }));
    format!("<ListBucketResult><IsTruncated>false</IsTruncated>{contents}</ListBucketResult>")
}

fn content(file: &Served, request: &Request) -> Result<Response> {
    let range = request.headers().get(header::RANGE);
    let range = range.and_then(|range| range.to_str().ok()?.strip_prefix("bytes=")?.split_once('-'));
    let mut response = Response::builder()
        .header(header::ETAG, format!("\"{}\"", file.sha256))
        .header(header::LAST_MODIFIED, "Wed, 01 Jan 2020 00:00:00 GMT")
        .header("x-repo-commit", COMMIT);
    let (mut start, mut end) = (0, file.size_bytes);
    if let Some((first, last)) = range {
        (start, end) = (
            first.parse()?,
            last.parse().map_or(end, |last: u64| end.min(last + 1)),
        );
        let sent = format!("bytes {start}-{}/{}", end - 1, file.size_bytes);
        response = response.status(206).header(header::CONTENT_RANGE, sent);
    }
    let source = File::open(&file.path)?;
    let frames = (start..end).step_by(FRAME_BYTES as usize).map(move |at| {
        let mut frame = vec![0; FRAME_BYTES.min(end - at) as usize];
        source.read_exact_at(&mut frame, at).map(|()| frame)
    });
    let response = response.header(header::CONTENT_LENGTH, end - start);
    Ok(response.body(Body::from_stream(stream::iter(frames)))?)
}
