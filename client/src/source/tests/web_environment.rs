//! Tests of the environment's proxies and trusted certificates. Both are read at a process's first connection, so each
//! case runs this test binary again with other variables.

use super::{
    server::{Server, good},
    *,
};
use std::process::Output;
use tokio_rustls::{TlsAcceptor, rustls::ServerConfig};

/// The test that a child process is started with.
const CHILD: &str = "source::tests::web_environment::proxies_are_honoured";
const URL: &str = "MOONCAKE_TEST_SOURCE";

fn data() -> Vec<u8> {
    noise(5 * BLOCK, 7)
}

/// The body of a child process: downloads [`data`] from the URL that the parent gives it.
async fn child(url: String) {
    let node = Node::with_file(&data());
    let result = match &url[..5] {
        scheme @ ("s3://" | "hf://") => node.acquire(&[&url], &[scheme]).await,
        _ => node.acquire_from(&url).await,
    };
    match result {
        Ok(_) => assert_eq!(node.bytes(), data()),
        Err(failure) => panic!("{failure}"),
    }
}

async fn run_child(url: &str, environment: &[(&str, &str)]) -> Output {
    let mut command = tokio::process::Command::new(std::env::current_exe().unwrap());
    command
        .args(["--exact", CHILD, "--nocapture"])
        .env(URL, url)
        .kill_on_drop(true);
    for name in [
        "HTTP_PROXY",
        "HTTPS_PROXY",
        "ALL_PROXY",
        "NO_PROXY",
        "SSL_CERT_FILE",
        "SSL_CERT_DIR",
        "AWS_CA_BUNDLE",
        "REQUEST_METHOD",
    ] {
        command.env_remove(name).env_remove(name.to_lowercase());
    }
    command.envs(environment.iter().copied()).output().await.unwrap()
}

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
}

#[track_caller]
fn succeeded(output: &Output) {
    let text = text(output);
    assert!(output.status.success() && text.contains("1 passed"), "{text}");
}

#[tokio::test]
async fn proxies_are_honoured() {
    if let Ok(url) = std::env::var(URL) {
        return child(url).await;
    }
    let proxy = Server::good(data()).await;
    // The name resolves nowhere: only the proxy can reach it.
    let output = run_child("http://model-source.invalid/f", &[("HTTP_PROXY", &proxy.url(""))]).await;
    succeeded(&output);
    let requests = proxy.requests();
    assert!(
        requests.iter().all(|r| r.path == "http://model-source.invalid/f"),
        "{requests:?}"
    );
    assert_eq!(proxy.served(), data().len() as u64);

    let direct = Server::good(data()).await;
    let broken = Server::start(|_| server::Reply::sized("403 Forbidden", b"")).await;
    let unused = broken.url("");
    for exception in ["127.0.0.1", "*", &direct.address.to_string()] {
        let environment = [("HTTP_PROXY", unused.as_str()), ("NO_PROXY", exception)];
        succeeded(&run_child(&direct.url("f"), &environment).await);
    }
}

#[tokio::test]
async fn proxy_receives_its_login_and_errors_name_the_proxy_without_the_login() {
    let proxy = Server::start(|_| server::Reply::new("not HTTP", Vec::new())).await;
    let variable = format!("http://user:s3cret@{}", proxy.address);
    let says = text(&run_child("http://model-source.invalid/f", &[("HTTP_PROXY", &variable)]).await);
    let name = format!("through the proxy {})", proxy.address);
    assert!(says.contains(&name) && !says.contains("s3cret"), "{says}");
    assert_eq!(
        proxy.requests()[0].header("proxy-authorization"),
        Some("Basic dXNlcjpzM2NyZXQ=")
    );
}

#[tokio::test]
async fn refused_proxy_tunnel_error_suggests_a_remedy() {
    for (status, remedy) in [("407 Login", "USER:PASSWORD"), ("403 Forbidden", "NO_PROXY")] {
        let proxy = Server::start(move |_| server::Reply::sized(status, b"")).await;
        let says = text(
            &run_child(
                "https://model-source.invalid/f",
                &[("HTTPS_PROXY", &proxy.url(""))],
            )
            .await,
        );
        assert!(
            says.contains(remedy) && says.contains("at model-source.invalid (through"),
            "{says}"
        );
    }
}

#[tokio::test]
async fn error_for_a_403_received_through_a_proxy_names_the_proxy() {
    let proxy = Server::start(|_| server::Reply::sized("403 Forbidden", b"")).await;
    let environment = [
        ("HTTP_PROXY", &*proxy.url("")),
        ("AWS_ENDPOINT_URL", "http://model-source.invalid"),
        ("AWS_ALLOW_HTTP", "true"),
        ("AWS_ACCESS_KEY_ID", "key"),
        ("AWS_SECRET_ACCESS_KEY", "secret"),
    ];
    for source in ["http://model-source.invalid/f", "s3://bucket/f"] {
        let says = text(&run_child(source, &environment).await);
        assert!(
            says.contains(&format!("through the proxy {})", proxy.address)),
            "{says}"
        );
    }
}

#[tokio::test]
async fn object_store_error_names_an_unknown_ca_and_aws_ca_bundle_is_honored() {
    let ((server, ca), bundle) = (tls_server().await, tempfile::NamedTempFile::new().unwrap());
    std::fs::write(bundle.path(), format!("\u{feff}{ca}")).unwrap();
    let endpoint = format!("https://{}", server.address);
    let environment = [
        ("AWS_ENDPOINT_URL", &*endpoint),
        ("AWS_ACCESS_KEY_ID", "key"),
        ("AWS_SECRET_ACCESS_KEY", "secret"),
        ("AWS_CA_BUNDLE", bundle.path().to_str().unwrap()),
    ];
    let says = text(&run_child("s3://bucket/f", &environment[..3]).await);
    assert!(
        says.contains("CN=Test CA") && says.contains("SSL_CERT_FILE"),
        "{says}"
    );
    succeeded(&run_child("s3://bucket/f", &environment).await);
    for path in ["/nonexistent", "/dev/null"] {
        let unusable = [&environment[..3], &[("AWS_CA_BUNDLE", path)]].concat();
        let says = text(&run_child("s3://bucket/f", &unusable).await);
        assert!(
            says.contains("(AWS_CA_BUNDLE is ignored") && says.contains(path),
            "{says}"
        );
    }
    let output = run_child(&format!("{endpoint}/f"), &environment).await;
    assert!(text(&output).contains("CN=Test CA"), "the bundle is only for S3");
}

#[tokio::test]
async fn hub_request_is_repeated_with_the_current_token_while_the_hub_asks_to_retry() {
    let token = tempfile::NamedTempFile::new().unwrap();
    let (path, repeats) = (token.path().to_owned(), 2 * limits::MAX_REDIRECTS);
    std::fs::write(&path, "old").unwrap();
    let hub = Server::start(move |request| {
        std::fs::write(&path, "new").unwrap();
        let again = format!(
            "307 Temporary Redirect\nRetry-After: 0\nLocation: {}",
            request.path
        );
        match (request.number < repeats, request.number == repeats) {
            (true, _) => server::Reply::sized(&again, b""),
            (_, true) => server::Reply::sized("200 OK", b""),
            _ => good(&data(), "\"v1\"", request),
        }
    })
    .await;
    let (endpoint, source) = (hub.url(""), format!("hf://org/name@{}/f", "a".repeat(40)));
    let environment = [
        ("HF_ENDPOINT", &*endpoint),
        ("HF_TOKEN", ""),
        ("HF_TOKEN_PATH", token.path().to_str().unwrap()),
    ];
    succeeded(&run_child(&source, &environment).await);
    let [first, second, ..] = &hub.requests()[..] else {
        panic!("it asked only once")
    };
    assert_eq!(first.header("prefer"), Some("wait=30"));
    assert_eq!(
        [first, second].map(|it| it.header("authorization").unwrap()),
        ["Bearer old", "Bearer new"]
    );
}

#[tokio::test]
async fn download_outlasts_an_empty_token_file() {
    let token = tempfile::NamedTempFile::new().unwrap();
    let path = token.path().to_owned();
    let hub = Server::start(move |request| match request.header("authorization") {
        Some("Bearer new") if request.range().is_none() => server::Reply::sized("200 OK", b""),
        Some("Bearer new") => good(&data(), "\"v1\"", request),
        _ => {
            std::fs::write(&path, "new").unwrap();
            server::Reply::sized("401 Unauthorized", b"")
        }
    })
    .await;
    let environment = [
        ("HF_ENDPOINT", &*hub.url("")),
        ("HF_TOKEN", ""),
        ("HF_TOKEN_PATH", token.path().to_str().unwrap()),
    ];
    succeeded(&run_child(&format!("hf://org/name@{}/f", "a".repeat(40)), &environment).await);
}

#[tokio::test]
async fn expired_keys_are_reloaded_from_the_credential_file() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().to_owned();
    let store = Server::start(move |request| {
        if request.header("authorization").unwrap().contains("NEWKEY") {
            return good(&data(), "\"v1\"", request);
        }
        std::fs::write(
            &path,
            std::fs::read_to_string(&path)
                .unwrap()
                .replace("OLDKEY", "NEWKEY"),
        )
        .unwrap();
        server::Reply::sized("400 Bad Request", b"<Error><Code>ExpiredToken</Code></Error>")
    })
    .await;
    let keys = "AWS_ACCESS_KEY_ID=OLDKEY\nAWS_SECRET_ACCESS_KEY=secret";
    std::fs::write(
        &file,
        format!("{keys}\nAWS_ENDPOINT_URL=http://{}", store.address),
    )
    .unwrap();
    let node = Node::with_file(&data());
    let mut task = node.task(&["s3://bucket/f"], &["s3://"]);
    task.allow = task
        .allow
        .with_rules(&[], &[], &[format!("s3://={}", file.path().display())])
        .unwrap();
    acquire(task, quick(), CancellationToken::new()).await.unwrap();
    assert!(node.bytes() == data());
}

/// Returns a server with a certificate for 127.0.0.1 from an untrusted CA, and that CA's PEM.
async fn tls_server() -> (Server, String) {
    tls_server_with(rustls::crypto::aws_lc_rs::default_provider()).await
}

async fn tls_server_with(provider: rustls::crypto::CryptoProvider) -> (Server, String) {
    let key = rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::new([]).unwrap();
    params
        .distinguished_name
        .push(rcgen::DnType::CommonName, "Test CA");
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let ca = rcgen::CertifiedIssuer::self_signed(params, key).unwrap();
    let key = rcgen::KeyPair::generate().unwrap();
    let params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    let certificate = params.signed_by(&key, &ca).unwrap();
    let config = ServerConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], key.into())
        .unwrap();
    let data = data();
    let server = Server::start_with(Some(TlsAcceptor::from(Arc::new(config))), move |r| {
        good(&data, "\"v1\"", r)
    })
    .await;
    (server, ca.pem())
}

#[tokio::test]
async fn first_tls_client_hello_fits_one_packet_with_a_post_quantum_server() {
    /// The payload of a TCP segment with timestamps, at the smallest MTU of IPv6.
    const SEGMENT_BYTES: usize = 1208;
    let mut provider = rustls::crypto::aws_lc_rs::default_provider();
    provider.kx_groups = vec![rustls::crypto::aws_lc_rs::kx_group::X25519MLKEM768];
    let (server, ca) = tls_server_with(provider).await;
    let firewall = tokio::net::TcpListener::bind(mooncake_testing::reserve_port())
        .await
        .unwrap();
    let url = format!("https://{}/f", firewall.local_addr().unwrap());
    let (sizes, address) = (Arc::new(parking_lot::Mutex::new(Vec::new())), server.address);
    let relay = async {
        loop {
            let (mut client, _) = firewall.accept().await.unwrap();
            let mut hello = [0; 4096];
            let size = client.peek(&mut hello).await.unwrap();
            sizes.lock().push(size);
            let mut server = tokio::net::TcpStream::connect(address).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
        }
    };
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), ca).unwrap();
    let environment = [("SSL_CERT_FILE", file.path().to_str().unwrap())];
    tokio::select! {
        output = run_child(&url, &environment) => succeeded(&output),
        () = relay => {}
    }
    // Later connections must not grow their ClientHello with what the first one learned about the server.
    let sizes = sizes.lock();
    assert!(
        sizes.len() > 1 && sizes.iter().all(|size| *size <= SEGMENT_BYTES),
        "{sizes:?}"
    );
}

#[tokio::test]
async fn server_certificate_is_checked_against_the_system_cas() {
    let (server, ca) = tls_server().await;
    let url = server.url("f").replace("http:", "https:");
    let node = Node::with_file(&data());
    let says = ["certificate", "SSL_CERT_FILE", "'f'"];
    failed(node.acquire_from(&url).await, "source_untrusted", false, &says);
    assert!(server.requests().is_empty() && node.held().is_empty());

    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), ca).unwrap();
    succeeded(&run_child(&url, &[("SSL_CERT_FILE", file.path().to_str().unwrap())]).await);
    assert_eq!(server.served(), data().len() as u64);
}

#[tokio::test]
async fn plain_http_needs_no_certificates() {
    let nothing = [
        ("SSL_CERT_FILE", "/nonexistent"),
        ("SSL_CERT_DIR", "/nonexistent"),
    ];
    let plain = Server::good(data()).await;
    succeeded(&run_child(&plain.url("f"), &nothing).await);

    let (server, _) = tls_server().await;
    let output = run_child(&server.url("f").replace("http:", "https:"), &nothing).await;
    let says = text(&output);
    assert!(
        !output.status.success() && says.contains("SSL_CERT_FILE"),
        "{says}"
    );
    assert!(server.requests().is_empty());
}
