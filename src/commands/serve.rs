//! `prefixd serve`: runs the index service and the router, and prints the addresses.

use crate::error::usage;
use crate::print;
use anyhow::Result;
use clap::{ArgMatches, Command};
use prefixd_net::error_chain;
use prefixd_net::escape::shell_word;
use prefixd_routing_service::settings::{RouterSettings, SETTINGS as ROUTER_SETTINGS};
use prefixd_server::config::{Config, LogFormat, ServeArgs};
use prefixd_server::startup::heap;
use prefixd_server::startup::listeners::BoundAddrs;
use prefixd_server::startup::local_models;
use prefixd_server::startup::process::serve;
use prefixd_server::startup::reload::catch_hangups;
use prefixd_server::startup::run::{CLOSE_TIMEOUT, open_config};
use prefixd_server::startup::telemetry::Telemetry;
use std::net::IpAddr;
use std::process::ExitCode;

/// The description in `--help`.
pub const LONG_ABOUT: &str = "\
Runs a node. Without flags, the node forms a single-node cluster of the index service, and listens on 127.0.0.1 only. \
Gateways need no setting to call Choose. To proxy requests, set --engines and --proxy-addr.

Every setting is available as a flag, an environment variable and a key in the --config file.";

/// The examples in `--help`.
pub const EXAMPLES: &str = "\
Examples:
  prefixd serve --data-dir data
  prefixd serve --engines http://gpu1:8000,http://gpu2:8000 --proxy-addr 127.0.0.1:8000
  prefixd serve --config prefixd.toml --check";

/// The flags of the index service and of the router.
#[derive(Debug)]
pub struct Args(ServeArgs);

impl clap::Args for Args {
    fn augment_args(command: Command) -> Command {
        ServeArgs::add_flags(command, Some(&ROUTER_SETTINGS))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl clap::FromArgMatches for Args {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self(ServeArgs::from_matches(matches, Some(&ROUTER_SETTINGS))))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// Runs a node until it is told to stop. Exit code: 0 after a graceful stop, 1 after a failure, 2 for an invalid
/// configuration.
pub(super) async fn run(Args(args): Args) -> Result<ExitCode> {
    catch_hangups("received SIGHUP")?;
    let args = args.with_environment(|name| std::env::var(name).ok());
    let (config, credentials) = open_config(&args).map_err(usage)?;
    let router = RouterSettings::parse(config.raw()).map_err(usage)?;
    if args.check {
        return check(&config, &router).await;
    }
    let settings = &config.settings;
    let endpoint = settings.otlp_endpoint.as_deref();
    let telemetry = Telemetry::start(settings.log_format, &settings.log_level, endpoint, &config.node_name)?;
    if let Err(error) = heap::allow_huge_pages_outside() {
        tracing::debug!(%error, "can't allow transparent huge pages for the index");
    }
    if let Some(finding) = router.missing_frontend() {
        tracing::warn!("{finding}");
    }
    router.log_open_ports(settings);
    let ended = serve(&config, credentials, Some(prefixd_routing_service::start), print_addresses).await;
    if let Err(error) = &ended {
        tracing::error!("prefixd is exiting: {}", error_chain(&**error));
    }
    let spans_sent = tokio::task::spawn_blocking(move || telemetry.stop());
    _ = tokio::time::timeout(CLOSE_TIMEOUT, spans_sent).await;
    match ended {
        Ok(()) => Ok(ExitCode::SUCCESS),
        Err(_) => Ok(ExitCode::FAILURE),
    }
}

/// Prints a valid configuration, and the warnings with which a node would start.
async fn check(config: &Config, router: &RouterSettings) -> Result<ExitCode> {
    let settings = &config.settings;
    local_models::load(settings.tokenizer_models_dir.clone()).await.map_err(usage)?;
    print::text(&config.to_toml());
    let unresolved = router.engines.unresolved_hosts().await;
    for finding in unresolved.into_iter().chain(router.missing_frontend()) {
        eprintln!("warning: {finding}");
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the flags that `prefixd ctl` needs on this machine if the node port uses TLS, each with a leading space.
fn ctl_tls_flags(config: &Config) -> String {
    let settings = &config.settings;
    let files = (&settings.node_tls_ca_file, &settings.node_tls_cert_file, &settings.node_tls_key_file);
    let (Some(ca), Some(cert), Some(key)) = files else { return String::new() };
    let [ca, cert, key] = [ca, cert, key].map(|path| shell_word(path.display()));
    let mut flags = format!(" --tls-ca {ca} --tls-cert {cert} --tls-key {key}");
    // A certificate for a host name isn't valid for the IP address that is printed.
    if let Some(name) = advertised_host_name(config) {
        flags += &format!(" --tls-server-name {}", shell_word(name));
    }
    flags
}

/// Returns the host name at which the other nodes reach this node; `None` if they use an IP address.
fn advertised_host_name(config: &Config) -> Option<&str> {
    let settings = &config.settings;
    let own_entry = settings.peers.iter().find(|peer| peer.name == config.node_name);
    let addr = settings.node_advertise_addr.as_ref().or(own_entry.map(|peer| &peer.addr))?;
    let (host, _port) = addr.rsplit_once(':')?;
    let is_ip = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    (!is_ip).then_some(host)
}

/// Prints the address and the purpose of each port; with JSON logs, as a log line.
fn print_addresses(config: &Config, bound: &BoundAddrs) {
    let node = &config.node_name;
    let data = config.settings.data_dir.display();
    let BoundAddrs { grpc, http, internal, node: node_port, .. } = bound;
    let version = env!("CARGO_PKG_VERSION");
    if config.settings.log_format == LogFormat::Json {
        tracing::info!(version, node, %data, %grpc, %http, %internal, %node_port, "listening");
        return;
    }
    let scheme = if config.settings.internal_tls_cert_file.is_some() { "https" } else { "http" };
    let mut text = format!(
        "prefixd {version}, node {node:?}, data in {data}\n\
         \x20 gRPC      {grpc:<21}  for gateways, producers and --server: Choose, InferenceCache, health, reflection\n\
         \x20 HTTP      {http:<21}  /healthz /readyz /metrics\n\
         \x20 internal  {internal:<21}  for people: {scheme}://{internal}/, for the controller: /snapshot /policy /probe\n\
         \x20 node      {node_port:<21}  for other nodes and operators: prefixd ctl --admin {}{} status\n",
        shell_word(node_port),
        ctl_tls_flags(config)
    );
    let gateways = [
        ("proxy", "proxy", "for clients: the base URL of the OpenAI and Anthropic APIs"),
        ("picker", "endpoint_picker", "for Envoy and the Gateway API: picks the engine of each request"),
        ("route", "route", "for other proxies: POST /v1/route"),
    ];
    for (name, port, purpose) in gateways {
        if let Some(addr) = bound.extension.get(port) {
            text += &format!("  {name:<8}  {:<21}  {purpose}\n", addr.to_string());
        }
    }
    print::queued(&text);
}
