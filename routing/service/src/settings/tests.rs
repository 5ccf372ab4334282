use super::*;
use prefixd_server::config::{Config, ConfigError, ServeArgs};
use std::time::Duration;

/// Resolves flags that each have a value.
fn resolve(line: &str) -> Result<Config, ConfigError> {
    let mut args = ServeArgs { extension: Some(&SETTINGS), ..ServeArgs::default() };
    let words: Vec<&str> = line.split_whitespace().collect();
    for pair in words.chunks(2) {
        args.overrides.flags.insert(pair[0].trim_start_matches('-').replace('-', "_"), pair[1].to_owned());
    }
    Config::resolve(&args, None)
}

#[test]
fn each_setting_of_the_router_starts_it_unless_it_only_records() {
    assert!(resolve("--default-ttl 1m --max-connections 9").unwrap().extension.is_none());
    for spec in SETTINGS.specs {
        let mut args = ServeArgs { extension: Some(&SETTINGS), ..ServeArgs::default() };
        args.overrides.environment.insert(spec.key.into(), (spec.default)());
        let only_records = ["access_log", "record_trace"].contains(&spec.key);
        assert_eq!(Config::resolve(&args, None).unwrap().extension.is_none(), only_records, "{}", spec.key);
    }
}

#[test]
fn the_output_of_check_starts_the_router_only_if_it_ran() {
    for (line, has_router) in [("", false), ("--queue false", true)] {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, resolve(line).unwrap().to_toml()).unwrap();
        let args = ServeArgs { config: Some(file.path().into()), extension: Some(&SETTINGS), ..ServeArgs::default() };
        let config = Config::resolve(&args, None).unwrap();
        assert_eq!(config.extension.is_some(), has_router, "{line}");
        assert_eq!(RouterSettings::parse(config.raw()).unwrap().queue, !has_router, "{line}");
    }
}

#[test]
fn a_node_through_which_responses_pass_gets_more_time_to_stop() {
    for (line, seconds) in [("--route-addr 127.0.0.1:1", 10), ("--proxy-addr 127.0.0.1:1", 120)] {
        let config = resolve(line).unwrap();
        assert_eq!(config.stop_timeout(), Duration::from_secs(seconds), "{line}");
        assert!(config.is_standalone(), "{line}");
    }
}

#[test]
fn rejects_settings_that_contradict_each_other() {
    for (line, part) in [
        ("--proxy-addr 0.0.0.0:8000", "--proxy-addr: 0.0.0.0:8000 is not a loopback address"),
        ("--engines localhost:8000 --proxy-addr 127.0.0.1:8000", "is the address of the engine"),
        ("--routing random", "one of prefixd, round-robin"),
        ("--engines chat=a:1 --routing default=sticky", "--engines has no pool"),
        ("--routing sticky,prefixd", "one policy for each pool"),
        ("--pool-picker-addrs a=127.0.0.1:1", "--pool-picker-addrs: --engines has no pool \"a\""),
        ("--proxy-addr 127.0.0.1:9090", "--proxy-addr: 127.0.0.1:9090 is already used"),
        ("--engines localhost:9090", "--grpc-addr: is the address of the engine"),
    ] {
        let error = resolve(line).unwrap_err().to_string();
        assert!(error.contains(part), "{line}: {error}");
    }
}

#[test]
fn names_the_invalid_values_of_both_parts() {
    let error = resolve("--grpc-addr nowhere --proxy-addr nowhere --proxy-timeout 5").unwrap_err().to_string();
    assert_eq!(error.lines().count(), 3, "{error}");
}
