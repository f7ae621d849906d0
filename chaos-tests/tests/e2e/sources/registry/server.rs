//! Debian's `docker-registry` with TLS, its token service, and a storage host that it redirects to.

use super::*;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use axum::{Json, Router, extract::State, serve::Listener};
use base64::{
    Engine,
    prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD},
};
use mooncake_testbed::{cluster::loopback, process::Process};
use parking_lot::Mutex;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use std::{net::SocketAddr, path::PathBuf, sync::Arc, time::UNIX_EPOCH};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, server::TlsStream};

pub const NODE_TOKEN_S: u64 = 5;
/// The registry accepts a token for this long after it has expired.
const LEEWAY_S: u64 = 60;

#[derive(Default)]
pub struct Behaviour {
    /// Tokens issued to nodes.
    pub tokens: usize,
    /// Omits the lifetime from the token response, so that a node learns of the expiry only from a refusal.
    pub hides_lifetime: bool,
    pub ignores_ranges: bool,
    pub corrupts: bool,
    pub storage_requests: usize,
    pub storage_saw_credentials: bool,
}

struct Services {
    data: PathBuf,
    certificate: String,
    key: EcdsaKeyPair,
    behaviour: Arc<Mutex<Behaviour>>,
}

pub struct Registry {
    /// The address of the registry that serves blobs itself.
    pub host: String,
    /// The address of a registry with the same content, which redirects to the storage host.
    pub redirecting: String,
    pub behaviour: Arc<Mutex<Behaviour>>,
    oras: String,
    _processes: Vec<Process>,
    _servers: Vec<AbortOnDropHandle<std::io::Result<()>>>,
    dir: tempfile::TempDir,
}

struct Tls(TcpListener, TlsAcceptor);

impl Listener for Tls {
    type Io = TlsStream<TcpStream>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, SocketAddr) {
        loop {
            let (stream, address) = Listener::accept(&mut self.0).await;
            if let Ok(stream) = self.1.accept(stream).await {
                return (stream, address);
            }
        }
    }

    fn local_addr(&self) -> std::io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

/// [`serve`] over TLS.
pub async fn serve_tls(
    router: Router,
    certificate: &rcgen::Certificate,
    key: &KeyPair,
) -> Result<(String, AbortOnDropHandle<std::io::Result<()>>)> {
    let key = rustls::pki_types::PrivateKeyDer::Pkcs8(key.serialize_der().into());
    let provider = rustls::crypto::aws_lc_rs::default_provider();
    let tls = rustls::ServerConfig::builder_with_provider(provider.into())
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], key)?;
    let listener = Tls(TcpListener::bind("127.0.0.1:0").await?, Arc::new(tls).into());
    let url = format!("https://{}", listener.local_addr()?);
    Ok((
        url,
        AbortOnDropHandle::new(tokio::spawn(axum::serve(listener, router).into_future())),
    ))
}

/// The `auth` of a user in Docker's `config.json`.
pub fn auth(user: &str, password: &str) -> String {
    BASE64_STANDARD.encode(format!("{user}:{password}"))
}

/// The token service. `pusher` may do anything. `node` and the holder of the identity token may pull; anyone may pull
/// `public/*`.
async fn token(State(services): State<Arc<Services>>, request: Request) -> Response {
    let (head, body) = request.into_parts();
    let form = axum::body::to_bytes(body, 1 << 16).await.unwrap();
    let query = [
        head.uri.query().unwrap_or_default(),
        str::from_utf8(&form).unwrap(),
    ]
    .join("&");
    let url = reqwest::Url::parse(&format!("form:?{query}")).unwrap();
    let header = head.headers.get("authorization");
    let is = |user| header.is_some_and(|header| *header == format!("Basic {}", auth(user, SECRET)));
    let is_node = is("node") || query.contains(&format!("refresh_token={SECRET}"));
    if header.is_some() && !is_node && !is("pusher") {
        return (StatusCode::UNAUTHORIZED, format!("{head:?}")).into_response();
    }
    let scopes = url.query_pairs().filter(|(name, _)| name == "scope");
    let access = Vec::from_iter(scopes.filter_map(|(_, scope)| {
        let name = scope.split(':').nth(1)?;
        let actions: &[&str] = match is("pusher") {
            true => &["pull", "push"],
            false if is_node || name.starts_with("public/") => &["pull"],
            false => &[],
        };
        Some(json!({"type": "repository", "name": name, "actions": actions}))
    }));
    let lifetime_s = if is("pusher") { 600 } else { NODE_TOKEN_S };
    let now = UNIX_EPOCH.elapsed().unwrap().as_secs();
    let claims = json!({
        "iss": "test", "aud": "registry", "sub": "", "access": access,
        "nbf": now - 2 * LEEWAY_S, "exp": now + lifetime_s - LEEWAY_S,
    });
    let message = [
        json!({"typ": "JWT", "alg": "ES256", "x5c": [services.certificate]}),
        claims,
    ]
    .map(|part| BASE64_URL_SAFE_NO_PAD.encode(part.to_string()))
    .join(".");
    let signature = services
        .key
        .sign(&aws_lc_rs::rand::SystemRandom::new(), message.as_bytes());
    let token = format!("{message}.{}", BASE64_URL_SAFE_NO_PAD.encode(signature.unwrap()));
    let mut behaviour = services.behaviour.lock();
    behaviour.tokens += usize::from(is_node);
    let expires_in = (!behaviour.hides_lifetime).then_some(lifetime_s);
    let name = if form.is_empty() { "token" } else { "access_token" };
    Json(json!({name: token, "expires_in": expires_in})).into_response()
}

async fn storage(State(services): State<Arc<Services>>, mut request: Request) -> Response {
    let mut behaviour = services.behaviour.lock();
    behaviour.storage_requests += 1;
    behaviour.storage_saw_credentials |= request.headers().contains_key("authorization");
    let mut data = std::fs::read(services.data.join(&request.uri().path()[1..])).unwrap();
    data[0] ^= u8::from(behaviour.corrupts);
    if behaviour.ignores_ranges {
        request.headers_mut().remove("range");
    }
    ranged(&request, &data)
}

impl Registry {
    pub async fn start() -> Result<Self> {
        let (oras, http) = (
            install(&["oras"]).await?,
            mooncake_testbed::cluster::http_client()?,
        );
        let mut authority = CertificateParams::default();
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        authority.distinguished_name.push(DnType::CommonName, "authority");
        let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate()?)?;
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let certificate = CertificateParams::new(["127.0.0.1".into()])?.signed_by(&key, &authority)?;
        let dir = directory(&[
            ("ca.pem", authority.pem().as_bytes()),
            ("server.pem", certificate.pem().as_bytes()),
            ("server.key", key.serialize_pem().as_bytes()),
        ])?;
        let path = |name: &str| dir.path().join(name);
        let services = Arc::new(Services {
            data: path("data"),
            certificate: BASE64_STANDARD.encode(certificate.der()),
            key: EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, key.serialized_der())
                .map_err(|e| anyhow::anyhow!("{e}"))?,
            behaviour: Arc::default(),
        });
        let (mut urls, mut servers) = (Vec::new(), Vec::new());
        for router in [Router::new().fallback(token), Router::new().fallback(storage)] {
            let (url, server) = serve_tls(router.with_state(services.clone()), &certificate, &key).await?;
            urls.push(url);
            servers.push(server);
        }

        let (host, redirecting, mut processes) = (loopback(), loopback(), Vec::new());
        let redirect = json!([{"name": "redirect", "options": {"baseurl": urls[1]}}]);
        for (name, address, middleware) in [
            ("direct", &host, json!([])),
            ("redirecting", &redirecting, redirect),
        ] {
            let config = json!({
                "version": "0.1",
                "storage": {"filesystem": {"rootdirectory": path("data")}},
                "middleware": {"storage": middleware},
                "http": {"addr": address, "tls": {"certificate": path("server.pem"), "key": path("server.key")}},
                "auth": {"token": {
                    "realm": urls[0], "service": "registry", "issuer": "test", "rootcertbundle": path("ca.pem"),
                }},
            });
            std::fs::write(path(name), config.to_string())?;
            let args = vec!["serve".into(), path(name).display().to_string()];
            let mut process = Process::new(dir.path(), name, "docker-registry".into(), args);
            process.start()?;
            eventually("the registry listens", async || {
                ensure!(process.is_running(), "{}", process.log_tail());
                Ok(http.get(format!("http://{address}")).send().await.ok())
            })
            .await?;
            processes.push(process);
        }
        let pusher = json!({"auths": {&host: {"auth": auth("pusher", SECRET)}}});
        std::fs::write(path("pusher.json"), pusher.to_string())?;
        Ok(Self {
            host,
            redirecting,
            behaviour: services.behaviour.clone(),
            oras,
            _processes: processes,
            _servers: servers,
            dir,
        })
    }

    pub fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    /// Runs `oras` in `dir`. A leading `/` in an argument stands for this registry.
    pub async fn oras(&self, command: &str, dir: &Path) -> Result<String> {
        let command = command.replace(" /", &format!(" {}/", self.host));
        let (ca, config) = (self.path("ca.pem"), self.path("pusher.json"));
        let args = command
            .split(' ')
            .chain(["--ca-file", &ca, "--registry-config", &config]);
        run(&self.oras, &Vec::from_iter(args), dir).await
    }

    /// Replaces the nodes' `config.json`.
    pub fn configure(&self, config: &Value) -> Result<()> {
        Ok(std::fs::write(self.path("config.json"), config.to_string())?)
    }

    /// Three nodes that trust this registry, and have the password of `node`.
    pub async fn cluster(&self) -> Result<Cluster> {
        let login = json!({"auth": auth("node", SECRET), "identitytoken": ""});
        self.configure(&json!({"auths": {&self.host: login, &self.redirecting: login}}))?;
        let (dir, ca) = (self.path(""), self.path("ca.pem"));
        let programs = format!("{dir}:{}", std::env::var("PATH")?);
        let allow = [&self.host, &self.redirecting].map(|host| format!("oci://{host}/"));
        let environment = [
            ("DOCKER_CONFIG", &*dir),
            ("SSL_CERT_FILE", &ca),
            ("PATH", &programs),
        ];
        cluster(&[&allow[0], &allow[1]], &environment).await
    }
}
