use super::*;

fn config(cluster: &str, secret: Option<&str>) -> HelloConfig {
    HelloConfig {
        cluster_id: cluster.into(),
        secret: secret.map(|s| Secret::new(s.as_bytes()).unwrap()),
        node_id: "127.0.0.1:1".into(),
        instance_id: "disk".into(),
        software: "test".into(),
        features: 0b11,
    }
}

const SECRET: &str = "0123456789abcdef-secret";

async fn shake(
    client: HelloConfig,
    server: HelloConfig,
) -> (Result<PeerInfo, HelloError>, Result<PeerInfo, HelloError>) {
    let (mut a, mut b) = tokio::io::duplex(1 << 16);
    tokio::join!(
        async {
            let r = connect(&mut a, &client, Purpose::Session).await;
            drop(a);
            r
        },
        async {
            let r = accept(&mut b, &server, &[Purpose::Raft, Purpose::Session]).await;
            drop(b);
            r
        }
    )
}

fn code<T: std::fmt::Debug>(r: Result<T, HelloError>) -> String {
    match r {
        Err(HelloError::Refused { code, message }) => {
            assert!(message.len() > 20, "a refusal explains itself: {message}");
            code
        }
        other => panic!("expected a refusal, got {other:?}"),
    }
}

#[tokio::test]
async fn handshake_within_one_cluster_succeeds_with_and_without_a_secret() {
    for secret in [None, Some(SECRET)] {
        let (c, s) = shake(
            config("a", secret),
            HelloConfig {
                features: 0b110,
                ..config("a", secret)
            },
        )
        .await;
        let (c, s) = (c.unwrap(), s.unwrap());
        assert_eq!((c.features, s.features), (0b10, 0b10));
        assert_eq!(
            (s.node_id.as_str(), s.instance_id.as_str()),
            ("127.0.0.1:1", "disk")
        );
    }
}

#[tokio::test]
async fn cluster_or_secret_mismatch_is_refused_with_its_code() {
    let other = Some("another-secret-0123456789");
    for (client, server, want) in [
        (config("a", None), config("b", None), "wrong_cluster"),
        (config("a", None), config("a", Some(SECRET)), "secret_required"),
        (
            config("a", Some(SECRET)),
            config("a", None),
            "secret_not_configured",
        ),
    ] {
        let (c, s) = shake(client, server).await;
        assert_eq!((code(c).as_str(), code(s).as_str()), (want, want));
    }
    // With different secrets, the connecting end notices first and closes the connection.
    let (c, s) = shake(config("a", other), config("a", Some(SECRET))).await;
    assert_eq!(code(c), "wrong_secret");
    assert!(s.is_err());
}

/// A connecting end that skips the check of the server's proof is still refused.
#[tokio::test]
async fn acceptor_refuses_a_peer_that_does_not_know_the_secret() {
    let (mut a, mut b) = tokio::io::duplex(1 << 16);
    let server = config("a", Some(SECRET));
    let cheat = async {
        let hello = pb::ClientHello {
            magic: MAGIC.into(),
            version_min: PROTOCOL_VERSION,
            version_max: PROTOCOL_VERSION,
            cluster_id: "a".into(),
            purpose: pb::Purpose::Session as i32,
            identity: Some(identity(&server)),
            nonce: nonce(),
            has_secret: true,
            ..Default::default()
        };
        write(&mut a, &hello).await.unwrap();
        let (_, _): (pb::ServerHello, _) = read(&mut a).await.unwrap();
        let (theirs, _): (pb::Proof, _) = read(&mut a).await.unwrap();
        // Send the server's own proof back to it, which it must not accept.
        write(&mut a, &theirs).await.unwrap();
        let (verdict, _): (pb::Verdict, _) = read(&mut a).await.unwrap();
        verdict.refusal.unwrap().code
    };
    let (said, got) = tokio::join!(cheat, accept(&mut b, &server, &[Purpose::Session]));
    assert_eq!(said, "wrong_secret");
    assert_eq!(code(got), "wrong_secret");
}

#[tokio::test]
async fn port_refuses_a_connection_for_a_purpose_that_it_does_not_serve() {
    let (mut a, mut b) = tokio::io::duplex(1 << 16);
    let c = config("a", None);
    let (c, s) = tokio::join!(
        connect(&mut a, &c, Purpose::Data),
        accept(&mut b, &c, &[Purpose::Raft])
    );
    assert_eq!(
        (code(c).as_str(), code(s).as_str()),
        ("wrong_purpose", "wrong_purpose")
    );
}

#[tokio::test]
async fn foreign_protocol_and_newer_version_are_refused_with_their_codes() {
    let (mut a, mut b) = tokio::io::duplex(1 << 16);
    a.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    assert_eq!(
        code(accept(&mut b, &config("a", None), &[Purpose::Raft]).await),
        "not_mooncake"
    );

    let newer = pb::ClientHello {
        magic: MAGIC.into(),
        version_min: PROTOCOL_VERSION + 1,
        version_max: PROTOCOL_VERSION + 2,
        ..Default::default()
    };
    assert_eq!(
        code(judge(&newer, &config("a", None), &[Purpose::Raft], None)),
        "version_mismatch"
    );
}

#[tokio::test]
async fn releases_before_0_8_0_are_refused_in_both_directions() {
    let own = config("a", None);
    for (software, version, is_admitted) in [
        ("mooncake_client 0.10.0", 2, true),
        ("mooncake_client 0.8.0", 2, true),
        ("mooncake_master 0.7.0", 2, false),
        ("mooncake_client 0.6.0", 1, false),
    ] {
        let identity = Some(pb::Identity {
            software: software.into(),
            ..Default::default()
        });
        let hello = pb::ClientHello {
            magic: MAGIC.into(),
            version_min: 1,
            version_max: version,
            cluster_id: "a".into(),
            purpose: pb::Purpose::Data as i32,
            identity: identity.clone(),
            nonce: nonce(),
            ..Default::default()
        };
        let accepted = judge(&hello, &own, &[Purpose::Data], None).map(drop);

        let (mut ours, mut theirs) = tokio::io::duplex(1 << 16);
        let reply = pb::ServerHello {
            version,
            cluster_id: "a".into(),
            identity,
            ..Default::default()
        };
        write(&mut theirs, &reply).await.unwrap();
        write(&mut theirs, &pb::Proof::default()).await.unwrap();
        write(&mut theirs, &pb::Verdict::default()).await.unwrap();
        let connected = connect(&mut ours, &own, Purpose::Data).await.map(drop);

        for result in [accepted, connected] {
            let refusal = result.err().map(|error| error.to_string());
            assert_eq!(refusal.is_none(), is_admitted, "{software}: {refusal:?}");
            assert!(
                refusal.is_none_or(|text| text.contains("one release at a time") && text.contains(software))
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn handshake_times_out_if_the_peer_is_silent() {
    let (_a, mut b) = tokio::io::duplex(64);
    let got = accept(&mut b, &config("a", None), &[Purpose::Raft]).await;
    std::assert_matches!(got, Err(HelloError::TimedOut));
}

#[test]
fn listening_beyond_loopback_needs_a_secret() {
    let far = "0.0.0.0:50052".parse().unwrap();
    let near = "[::1]:50052".parse().unwrap();
    let secret = Secret::new(SECRET.as_bytes()).unwrap();
    assert!(check_listen("data", &near, None).is_ok());
    assert!(check_listen("data", &far, Some(&secret)).is_ok());
    assert!(
        check_listen("data", &far, None)
            .unwrap_err()
            .contains("--cluster-secret-file")
    );
    assert!(Secret::new(b"short").is_err());
}

/// Both proofs cover the fields that a later version adds, even at the end that does not know those fields.
#[tokio::test]
async fn handshake_authentication_covers_fields_that_the_acceptor_does_not_know() {
    let (mut a, mut b) = tokio::io::duplex(1 << 16);
    let config = config("a", Some(SECRET));
    let later = async {
        let mut hello = pb::ClientHello {
            magic: MAGIC.into(),
            version_min: PROTOCOL_VERSION,
            version_max: PROTOCOL_VERSION,
            cluster_id: "a".into(),
            purpose: pb::Purpose::Session as i32,
            nonce: nonce(),
            has_secret: true,
            ..Default::default()
        }
        .encode_to_vec();
        hello.extend([0xfa, 0x06, 1, 7]); // field 111, one byte
        let mut sent = (hello.len() as u32).to_be_bytes().to_vec();
        sent.extend(hello);
        a.write_all(&sent).await.unwrap();
        let (_, received): (pb::ServerHello, _) = read(&mut a).await.unwrap();
        let (theirs, _): (pb::Proof, _) = read(&mut a).await.unwrap();
        let transcript = [sent, received].concat();
        let secret = config.secret.as_ref().unwrap();
        let secret = secret.key.as_deref().unwrap();
        verify(secret, b"server", &transcript, &theirs.proof).unwrap();
        write(&mut a, &prove(secret, b"client", &transcript))
            .await
            .unwrap();
        read::<pb::Verdict>(&mut a).await.unwrap().0.refusal
    };
    let (refusal, got) = tokio::join!(later, accept(&mut b, &config, &[Purpose::Session]));
    assert_eq!((refusal, got.is_ok()), (None, true));
}

#[tokio::test]
async fn refusal_truncates_a_long_cluster_id() {
    let long = "x".repeat(3500);
    let (c, s) = shake(config(&long, None), config("a", None)).await;
    for end in [c, s] {
        let Err(HelloError::Refused { code, message }) = end else {
            panic!("{end:?}")
        };
        assert_eq!(code, "wrong_cluster");
        assert!(message.len() < 400, "{}", message.len());
    }
}

#[tokio::test]
async fn a_byte_order_mark_in_the_secret_is_ignored() {
    let marked = &*format!("\u{feff}{SECRET}");
    for (opener, acceptor) in [(marked, SECRET), (SECRET, marked), (marked, marked)] {
        let (c, s) = shake(config("a", Some(opener)), config("a", Some(acceptor))).await;
        assert!(c.is_ok() && s.is_ok(), "{c:?} {s:?}");
    }
    let (c, _) = shake(
        config("a", Some(marked)),
        config("a", Some("another-long-secret")),
    )
    .await;
    assert_eq!(code(c), "wrong_secret");
}
