use super::*;
use clap::CommandFactory;
use std::io::Write;

fn read(args: &[&str]) -> Result<Flags, clap::Error> {
    Flags::read(std::iter::once("mooncake_client").chain(args.iter().copied()))
}

fn file(suffix: &str, text: &str) -> tempfile::NamedTempFile {
    let mut file = tempfile::Builder::new().suffix(suffix).tempfile().unwrap();
    file.write_all(text.as_bytes()).unwrap();
    file
}

#[test]
fn clap_definition_is_valid() {
    Flags::command().debug_assert();
}

#[test]
fn a_trusted_key_without_a_value_is_refused() {
    let file = file(".yaml", "trusted_key:\n");
    let config = format!("--config={}", file.path().display());
    let error = Flags::read(["mooncake_client", &config]).unwrap_err().to_string();
    assert!(error.contains("trusted_key: it has no value"), "{error}");
}

#[test]
fn min_free_is_read_from_flag_and_config_file() {
    let file = file(".yaml", "min_free: 15 %\n");
    let config = format!("--config={}", file.path().display());
    let read = |args: &[&str]| Flags::read(["mooncake_client"].iter().chain(args)).unwrap();
    assert_eq!(read(&[]).min_free, MinFree::default());
    assert_eq!(read(&[&config]).min_free, MinFree::Percent(15.0));
    let flags = read(&[&config, "--min-free=1%", "--min_free", "2GB"]);
    assert_eq!(flags.min_free, MinFree::Bytes(2_000_000_000));
}

#[test]
fn flag_names_accept_underscores_and_hyphens() {
    for args in [
        ["--node_id", "h:1", "--data_address=127.0.0.1:0", "--root=a_b"],
        ["--node-id", "h:1", "--data-address=127.0.0.1:0", "--root=a_b"],
    ] {
        let settings = read(&args).unwrap().into_config().unwrap();
        assert_eq!(settings.node_id.unwrap().as_str(), "h:1");
        assert_eq!(
            (settings.data_listen.port(), settings.flags.root.to_str()),
            (0, Some("a_b"))
        );
    }
}

#[test]
fn toml_and_yaml_config_files_are_read_and_flags_override_them() {
    let toml = "node-id = \"h:1\"\nmasters = [\"a:1\", \"b:2\"]\nallow_source = [\"/x\", \"/y\"]\nstaging_expire_s = 5\nlabel = { rack = \"r1\" }\ncluster_id = \"file\"\n";
    let yaml = "node_id: h:1\nmasters: a:1,b:2\nallow-source: [/x, /y]\nstaging_expire_s: 5\nlabel: [rack=r1]\ncluster_id: file\n";
    for (suffix, text) in [(".toml", toml), (".yaml", yaml), (".conf", toml)] {
        let file = file(suffix, text);
        let path = file.path().to_str().unwrap();
        let args = read(&["--config", path, "--cluster_id", "flag"]).unwrap();
        assert_eq!(args.masters, ["a:1", "b:2"]);
        assert_eq!(args.allow_source, ["/x", "/y"]);
        assert_eq!((args.staging_expire_s, args.cluster_id.as_str()), (5, "flag"));
        assert_eq!(args.label, [Label("rack".into(), "r1".into())]);
        assert_eq!(args.node_id.as_deref(), Some("h:1"));
    }
}

#[test]
fn config_file_errors_name_the_setting_and_the_file() {
    let unknown = file(".toml", "nodeid = \"h:1\"");
    let shape = file(".toml", "root = { a = { b = 1 } }");
    let broken = file(".yaml", "a: [");
    for (file, says) in [
        (&unknown, "no setting 'nodeid'"),
        (&shape, "root"),
        (&broken, "not YAML"),
    ] {
        let text = read(&["--config", file.path().to_str().unwrap()])
            .unwrap_err()
            .to_string();
        assert!(text.contains(says), "{text}");
        assert!(text.contains(file.path().to_str().unwrap()), "{text}");
    }
    assert!(
        read(&["--config", "/nowhere/x.toml"])
            .unwrap_err()
            .to_string()
            .contains("/nowhere/x.toml")
    );
}

#[test]
fn invalid_settings_are_rejected_with_an_error_that_names_them() {
    for (args, says) in [
        (
            &["--data-address", "0.0.0.0:1", "--node-id", "h:1"][..],
            "--cluster-secret-file",
        ),
        (&["--http-address", "0.0.0.0:1"], "--cluster-secret-file"),
        (&["--data-address", "0.0.0.0:1"], "--advertise-address"),
        (&["--data-address", "::1:5"], "--data-address"),
        (&["--data-address", "nonsense"], "--data-address"),
        (&["--http-address", "127.0.0.1:50052"], "a different port"),
        (&["--masters", ""], "--masters"),
        (&["--masters", "a"], "--masters"),
        (&["--node-id", "x"], "--node-id"),
        (&["--advertise-address", "x:0"], "--advertise-address"),
        (&["--cluster-id", ""], "--cluster-id"),
        (&["--cluster-secret-file", "/nowhere/secret"], "/nowhere/secret"),
        (&["--allow-source", "ftp://x/y"], "--allow-source"),
    ] {
        let error = read(args).unwrap().into_config().unwrap_err();
        assert!(error.contains(says), "{args:?}: {error}");
    }
    for wrong in ["0", "10001", "-1", "many"] {
        let error = read(&[&format!("--max-transfers={wrong}")])
            .unwrap_err()
            .to_string();
        assert!(error.contains("--max-transfers"), "{error}");
    }
    assert!(read(&["--label", "norack"]).is_err());
    assert!(read(&["--log-format", "xml"]).is_err());
}

#[test]
fn allow_source_is_split_at_commas_only_if_it_is_clearly_a_list() {
    assert_eq!(split_prefixes("/a, ~/b,hf://"), ["/a", "~/b", "hf://"]);
    assert_eq!(split_prefixes("src,tests"), ["src", "tests"]);
    for one in ["https://h/a,src", "/models/a,b", "/models/a,/"] {
        assert_eq!(split_prefixes(one), [one]);
    }
}

#[test]
fn store_and_scrub_settings_have_defaults_and_are_read_from_file_and_flags() {
    let store = |args: &[&str]| {
        let s = read(args).unwrap().into_config().unwrap().flags;
        (
            s.max_store_size,
            s.evict,
            s.scrub_rate,
            s.scrub_interval.as_secs(),
        )
    };
    assert_eq!(
        store(&["--cluster-id", &"c".repeat(256)]),
        (None, false, AutoOr::Auto, 604_800)
    );
    let file = file(
        ".YML",
        "max_store_size: 500MB\nevict: yes\nscrub_rate: 0\nscrub_interval: 1h30m",
    );
    assert_eq!(
        store(&["--config", file.path().to_str().unwrap()]),
        (Some(500_000_000), true, AutoOr::Fixed(0), 5400)
    );
    assert!(store(&["--evict"]).1);
    assert!(read(&["--source-connections=1025"]).is_err());
}

#[test]
fn rdma_settings_are_read_from_flags_and_file_and_validated() {
    let none = read(&[]).unwrap().rdma;
    assert!(
        none.config().is_some() && none.transport.is_none(),
        "where it is there, it is used"
    );
    assert!(read(&["--transport=TCP"]).unwrap().rdma.config().is_none());
    let file = file(
        ".toml",
        "transport = \"rdma\"\nrdma_device = [\"a\", \"b\"]\nrdma-memory = \"32MiB\"\nrdma_gid_index = 3\n",
    );
    let args = ["--config", file.path().to_str().unwrap(), "--rdma_mtu", "1024"];
    let settings = read(&args).unwrap().into_config().unwrap();
    assert_eq!(settings.flags.rdma.transport, Some(TransportChoice::Rdma));
    let config = settings.flags.rdma.config().unwrap();
    assert_eq!(
        (config.devices, config.gid_index),
        (vec!["a".into(), "b".into()], Some(3))
    );
    assert_eq!(
        (config.memory_bytes, config.mtu.unwrap().bytes()),
        (32 << 20, 1024)
    );
    for wrong in [
        "--rdma-mtu=1500",
        "--rdma-memory=1MiB",
        "--rdma-depth=0",
        "--rdma-spin-us=2000",
        "--transport=ib",
    ] {
        let error = read(&[wrong]).unwrap_err().to_string();
        assert!(error.contains(wrong.split('=').next().unwrap()), "{error}");
    }
}

#[test]
fn wildcard_address_with_a_secret_advertises_the_node_id() {
    let secret = file("", "0123456789abcdef0123456789abcdef");
    let args = [
        "--data-address",
        "0.0.0.0:5",
        "--node-id",
        "h:5",
        "--cluster-secret-file",
        secret.path().to_str().unwrap(),
    ];
    let settings = read(&args).unwrap().into_config().unwrap();
    assert_eq!(
        settings.advertise.unwrap().as_str(),
        "h:5",
        "peers dial the node id where nothing else is said"
    );
}

#[test]
fn max_uploads_is_a_fixed_limit_only_if_given() {
    for (flag, expected) in [
        ("--evict", None),
        ("--max-uploads=Auto", None),
        ("--max-uploads=16", Some(16)),
    ] {
        assert_eq!(read(&[flag]).unwrap().max_uploads.fixed(), expected, "{flag}");
    }
}

#[test]
fn scrub_rate_is_fixed_only_if_given() {
    for (flag, expected) in [
        ("--evict", None),
        ("--scrub-rate=Auto", None),
        ("--scrub-rate=32MiB", Some(32 << 20)),
    ] {
        assert_eq!(read(&[flag]).unwrap().scrub_rate.fixed(), expected, "{flag}");
    }
}
