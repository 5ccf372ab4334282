use super::*;
use crate::config::settings::SPECS;
use crate::config::sources::Overrides;
use prefixd_index::RankConfig;
use prefixd_index::policy::Strategy;
use std::collections::BTreeMap;

fn args(line: &str) -> Result<ServeArgs, clap::Error> {
    let words = std::iter::once("serve").chain(line.split_whitespace());
    let matches = ServeArgs::add_flags(clap::Command::new("serve"), None).try_get_matches_from(words)?;
    Ok(ServeArgs::from_matches(&matches, None))
}

fn resolve(line: &str) -> Result<Config, ConfigError> {
    Config::resolve(&args(line).unwrap(), Some("host"))
}

fn error_of(line: &str) -> String {
    resolve(line).unwrap_err().to_string()
}

fn with_file(line: &str, content: &str) -> Result<Config, ConfigError> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("prefixd.toml");
    std::fs::write(&path, content).unwrap();
    Config::resolve(&ServeArgs { config: Some(path), ..args(line).unwrap() }, None)
}

#[test]
fn defaults_are_valid_and_match_the_contract() {
    let config = resolve("").unwrap();
    let k = &config.settings;
    assert_eq!(k.default_ttl.as_secs(), 1_800);
    assert_eq!((k.sweep_interval.as_secs(), k.max_index_entries), (60, 0));
    assert_eq!((k.pressure_weight, k.slo_tight_ttft_ms, k.slo_tight_bias), (1.0, 200, 1.0));
    assert_eq!((k.tenant_hot_min_hit_rate, k.tenant_hot_max_age.as_secs()), (0.1, 300));
    assert_eq!((k.minimum_matched_tokens, k.routing_floor_score), (64, 0.1));
    assert_eq!((k.engine_block_size, config.node().max_token_ids, k.max_message_bytes), (None, 1_048_576, 8 << 20));
    let strategy = Strategy { enable_chain_matching: true, require_chain: false, enable_tenant_hot: true };
    assert_eq!((config.rank().affinity_routing, config.rank().strategy), (true, strategy));
    assert_eq!((config.bootstrap, config.node_name.as_str()), (BootstrapMode::Solo, "prefixd"));
    let max_bytes = config.node().meta.max_bytes;
    assert!(max_bytes > 0, "the default follows the memory");
    assert_eq!(config.node().meta, prefixd_index::command::ClusterMeta { max_bytes, ..Default::default() });
    assert_eq!(config.rank(), RankConfig::default());
}

#[test]
fn the_settings_of_lookups_reach_the_index() {
    let line = "--engine-block-size 32 --minimum-matched-tokens 8 --routing-floor-score 0.5 --pressure-weight 2 \
                --slo-tight-ttft-ms 100 --slo-tight-bias 3 --tenant-hot-min-hit-rate 0.25 --tenant-hot-max-age 4s";
    let expected = RankConfig {
        block_size: Some(32),
        minimum_matched_tokens: 8,
        routing_floor_score: 0.5,
        pressure_weight: 2.0,
        slo_tight_ttft_ms: 100,
        slo_tight_bias: 3.0,
        tenant_hot_min_hit_rate: 0.25,
        tenant_hot_max_age_us: 4_000_000,
        ..RankConfig::default()
    };
    assert_eq!(resolve(line).unwrap().node().rank, expected);
}

#[test]
fn intervals_and_timeouts_reach_the_node() {
    let config =
        resolve("--audit-interval 3s --sweep-interval 4s --propose-timeout 5s --tokenization-timeout 6s").unwrap();
    assert_eq!(config.token_limits().timeout, Duration::from_secs(6));
    let timing = config.node().timing;
    assert_eq!(timing.audit_interval, Duration::from_secs(3));
    assert_eq!(timing.sweep_interval, Duration::from_secs(4));
    assert_eq!(timing.propose_timeout, Duration::from_secs(5));
}

#[test]
fn flags_override_environment_file_and_defaults() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("prefixd.toml");
    std::fs::write(
        &path,
        "default_ttl = \"1m\"\nheartbeat = \"100ms\"\nkeep_log_entries = 7\ninsecure_disable_auth = true\n",
    )
    .unwrap();
    let environment = BTreeMap::from([
        ("PREFIXD_HEARTBEAT", "200ms"),
        ("PREFIXD_KEEP_LOG_ENTRIES", "8"),
        ("PREFIXD_PORT", "tcp://1"),
    ]);
    let given =
        args("--keep-log-entries 9").unwrap().with_environment(|name| environment.get(name).map(|v| (*v).to_owned()));
    let config = Config::resolve(&ServeArgs { config: Some(path.clone()), ..given }, None).unwrap();
    let k = &config.settings;
    assert_eq!(
        (k.default_ttl.as_secs(), k.heartbeat.as_millis(), k.keep_log_entries, !k.insecure_disable_auth),
        (60, 200, 9, false)
    );
    let shown = config.to_toml();
    for line in ["keep_log_entries = 9  # flag", "heartbeat = \"200ms\"  # environment", "http_timeout = \"10s\"\n"] {
        assert!(shown.contains(line), "{line} in {shown}");
    }
    assert!(shown.contains(&format!("default_ttl = \"1m\"  # file {}", path.display())), "{shown}");
}

#[test]
fn output_of_check_is_a_valid_config_file() {
    let line = "--peers a=h:1,b=h:2 --node-name b --routing-floor-score 0.25 --insecure-disable-auth --otlp-endpoint http://c:4317";
    let first = resolve(line).unwrap();
    let second = with_file("", &first.to_toml()).unwrap();
    // The file spells out the defaults that depend on other settings.
    let values = |c: &Config| format!("{:?}", Settings { bootstrap: None, stop_timeout: None, ..c.settings.clone() });
    assert_eq!(values(&first), values(&second));
    assert_eq!(first.stop_timeout(), second.stop_timeout());
    assert_eq!((first.bootstrap, first.node_name), (second.bootstrap, second.node_name));
}

#[test]
fn output_of_check_preserves_texts_that_resemble_numbers() {
    for text in [".5", "01.5", "1.10", "1.5"] {
        let shown = resolve(&format!("--pressure-weight {text} --node-name {text}")).unwrap().to_toml();
        assert_eq!(with_file("", &shown).unwrap().node_name, text);
    }
}

#[test]
fn errors_name_the_value_its_source_and_the_expected_format() {
    let error = error_of("--sweep-interval 60");
    assert!(
        error.starts_with("--sweep-interval: expected a duration") && error.ends_with("got \"60\" (from flag)"),
        "{error}"
    );
    let error = with_file("", "max_message_bytes = \"1GB\"").unwrap_err().to_string();
    assert!(
        error.contains("--max-message-bytes: expected")
            && error.contains(
                "a size from 64KiB to 1GiB with a unit (B, KiB, MiB, GiB, TiB), such as 8MiB, got \"1GB\" (from file "
            ),
        "{error}"
    );
    assert!(error_of("--max-index-bytes 13GiB").contains(" to 12GiB "));
    assert!(error_of("--log-level warning").starts_with("--log-level: expected error, warn, info"));
    let error = error_of("--grpc-addr nowhere --keep-log-entries -1 --routing-floor-score nan");
    assert_eq!(error.lines().count(), 3, "one line per problem: {error}");
    for line in error.lines() {
        assert!(line.contains(": expected a") && line.ends_with("(from flag)"), "{line}");
    }
}

#[test]
fn rejects_unknown_keys_tables_and_invalid_files() {
    let error = with_file("", "sweep_intervall = \"1m\"").unwrap_err().to_string();
    assert!(error.contains("unknown key \"sweep_intervall\"; did you mean \"sweep_interval\"?"), "{error}");
    let error = with_file("", "grpc_adr = \"h:1\"").unwrap_err().to_string();
    assert!(error.contains("did you mean \"grpc_addr\"?"), "{error}");
    let error = with_file("", "default-ttl = \"1m\"").unwrap_err().to_string();
    assert!(error.contains("did you mean \"default_ttl\"?"), "{error}");
    let error = with_file("", "[peers]\na = \"h:1\"").unwrap_err().to_string();
    assert!(error.contains("--peers: must be a plain value"), "{error}");
    let error = with_file("", "[node]\ndata_dir = \"/data\"").unwrap_err().to_string();
    assert!(error.contains("remove the line [node]"), "{error}");
    let error = with_file("", "= 3").unwrap_err().to_string();
    assert!(error.contains("--config ") && error.contains("prefixd.toml"), "{error}");
    let missing = ServeArgs { config: Some("/nonexistent/prefixd.toml".into()), ..Default::default() };
    let error = Config::resolve(&missing, None).unwrap_err().to_string();
    assert!(error.starts_with("--config /nonexistent/prefixd.toml: "), "{error}");
}

#[test]
fn accepts_a_list_of_peers_in_the_file() {
    let config = with_file("--node-name b", "peers = [\"a=h:1\", \"b=h:2\"]").unwrap();
    assert_eq!(config.settings.peers.len(), 2);
}

#[test]
fn rejects_settings_that_contradict_each_other() {
    for (line, part) in [
        ("--heartbeat 1s --election-min 1s", "--election-min: must be at least twice --heartbeat"),
        ("--election-min 2s --election-max 2s", "--election-max: must be longer"),
        ("--internal-addr 0.0.0.0:8081", "--internal-addr: 0.0.0.0:8081 is not a loopback address"),
        ("--match-rule longest", "--match-rule: expected leading-run or deepest-block"),
        ("--propose-timeout 31s", "--propose-timeout: expected a duration"),
        ("--policy-source file", "--policy-source: must be file if and only if --policy-file is set"),
        ("--policy-file /nonexistent/p.json", "--policy-file: /nonexistent/p.json: No such file"),
        ("--http-addr 127.0.0.1:9090", "--http-addr: 127.0.0.1:9090 is already used"),
        ("--peers a=h:1,a=h:2 --node-name a", "--peers: has the name a twice"),
        ("--peers a=h:1,b=h:1 --node-name a", "--peers: has the address h:1 twice"),
        ("--members a=h:1,a=h:2", "--members: has the name a twice"),
        ("--members a=h:1,b=h:1", "--members: has the address h:1 twice"),
        ("--peers a=h:1,b --node-name a", "(\"b\": missing '=')"),
        ("--peers a=h:1,b=h --node-name a", "(\"b=h\": expected an address as host:port)"),
        ("--node-addr 0.0.0.0:9091 --insecure-disable-auth", "--bootstrap: is required"),
        ("--node-addr 0.0.0.0:9091 --bootstrap solo", "--node-addr: 0.0.0.0:9091 is not a loopback address"),
        ("--tls-cert-file c", "--tls-cert-file: needs --tls-key-file"),
        ("--tls-key-file k", "--tls-key-file: needs --tls-cert-file"),
        ("--tls-client-ca-file a", "--tls-client-ca-file: needs --tls-cert-file"),
        ("--internal-tls-cert-file c", "--internal-tls-cert-file: needs --internal-tls-key-file"),
        ("--internal-tls-key-file k", "--internal-tls-key-file: needs --internal-tls-cert-file"),
        ("--node-tls-cert-file c --node-tls-ca-file a", "--node-tls-key-file: is missing"),
        ("--policy-token-file p", "--policy-token-file: needs --controller-token-file"),
        ("--controller-token-file p", "--controller-token-file: needs --policy-token-file"),
        ("--token-review-url http://api --token-review-users u", "--token-review-url: would send tokens unencrypted"),
        ("--token-review-url https://api", "--token-review-users: is required"),
        ("--token-review-url https://api --token-review-users u --token-review-ca-file=", "--token-review-ca-file: is"),
        ("--bootstrap never", "--bootstrap: never needs --peers"),
        ("--bootstrap peers", "--bootstrap: peers needs --peers"),
        ("--bootstrap solo --peers a=h:1,b=h:2 --node-name a", "--bootstrap: solo contradicts --peers"),
    ] {
        let error = error_of(line);
        assert!(error.contains(part), "{line}: {error}");
    }
}

#[test]
fn the_replica_timeout_must_allow_for_a_lost_heartbeat() {
    for line in ["--replica-timeout 1s", "--replica-timeout 2999ms", "--replica-timeout 0 --default-ttl 1s"] {
        let error = error_of(line);
        assert!(error.contains("--replica-timeout: must be at least 3s"), "{line}: {error}");
    }
    for line in ["--replica-timeout 3s", "--replica-timeout 0", "--default-ttl 1s"] {
        assert!(resolve(line).is_ok(), "{line}");
    }
}

#[test]
fn resolves_defaults_that_depend_on_other_settings() {
    for (line, bootstrap, name) in [
        ("--peers host=h:1,b=h:2", BootstrapMode::Peers, "host"),
        ("--peers a=h:1,b=h:2 --node-name c", BootstrapMode::Peers, "c"),
        ("--peers a=h:1,b=h:2 --node-name b --bootstrap never", BootstrapMode::Never, "b"),
        ("--node-addr 0.0.0.0:9091 --bootstrap solo --insecure-disable-auth", BootstrapMode::Solo, "prefixd"),
        (
            "--node-addr 0.0.0.0:9091 --bootstrap solo --node-tls-cert-file c --node-tls-key-file k --node-tls-ca-file a",
            BootstrapMode::Solo,
            "prefixd",
        ),
        ("--internal-addr 0.0.0.0:0 --policy-token-file p --controller-token-file c", BootstrapMode::Solo, "prefixd"),
        ("--internal-addr 0.0.0.0:0 --insecure-disable-auth", BootstrapMode::Solo, "prefixd"),
        ("--grpc-addr localhost:0 --http-addr localhost:0", BootstrapMode::Solo, "prefixd"),
    ] {
        let config = resolve(line).unwrap();
        assert_eq!((config.bootstrap, config.node_name.as_str()), (bootstrap, name), "{line}");
    }
}

#[test]
fn help_lists_the_flags_and_variables_of_all_settings() {
    let help = ServeArgs::add_flags(clap::Command::new("serve"), None).render_long_help().to_string();
    for spec in SPECS {
        assert!(help.contains(&format!("--{} ", spec.flag())), "{}", spec.key);
        assert!(help.contains(&format!("{}=", spec.variable())), "{}", spec.key);
        assert!(spec.help.ends_with('.'), "{}", spec.key);
    }
    let overrides = args("--insecure-disable-auth").unwrap().overrides;
    assert_eq!(overrides.flags.get("insecure_disable_auth").map(String::as_str), Some("true"));
    assert!(args("--no-such-flag").is_err());
    assert_eq!(Overrides::default().flags.len(), 0);
}

#[test]
fn errors_quote_no_secret() {
    for (content, expected) in [
        ("# tokens\r\nSECRET acme", "invalid TOML in line 2: "),
        ("otlp_endpoint = http://user:SECRET@127.0.0.1:1", "invalid TOML in line 1: "),
        ("otlp_endpoint = 'htp://user:SECRET@127.0.0.1:1'", "htp://***@127.0.0.1:1"),
    ] {
        let error = with_file("", content).unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("SECRET"), "{error}");
    }
}
