//! `prefixd sidecar`: reports to the index what inference engines have cached.

use crate::commands::doctor;
use crate::error::usage;
use crate::input::read_engine_key;
use anyhow::{Context, Result, bail};
use prefixd_client::flags::Target;
use prefixd_net::{BaseUrl, UrlError};
use prefixd_proto::inferencecache::registered_replica::Role;
use prefixd_server::config::memory::node_bytes;
use prefixd_server::config::{LogFormat, parse};
use prefixd_server::startup::reload::catch_hangups;
use prefixd_server::startup::telemetry::start_logging;
use prefixd_sidecar::budget::Budget;
use prefixd_sidecar::engine_http::EngineApi;
use prefixd_sidecar::state_file::default_state_dir;
use prefixd_sidecar::{EngineSettings, RemoteCluster, default_replica_id};
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::process::ExitCode;
use std::str::FromStr;
use std::sync::Arc;
use tokio::signal::unix::{SignalKind, signal};

/// The description in `--help`.
pub const LONG_ABOUT: &str = "\
Subscribes to the KV cache events of vLLM and SGLang engines, and reports the cached blocks to a cluster.

Run one sidecar per engine, or one sidecar for several engines. The sidecar discovers the model, block size, \
adapters, data-parallel ranks and event addresses automatically. Each rank is reported as a separate replica. Use \
--check to print the discovered values and any problems.

Exit code: 0 after SIGTERM or SIGINT, or if --check finds no problem; 1 if it finds a problem; 2 for invalid flags.";

/// The examples in `--help`.
pub const EXAMPLES: &str = "\
Examples:
  prefixd sidecar --engine http://127.0.0.1:8000 --address http://gpu1:8000 --server prefixd:9090 --check
  prefixd sidecar --engine http://127.0.0.1:8000 --address http://gpu1:8000 --server prefixd:9090
  prefixd sidecar --engine http://10.0.0.7:8000,http://10.0.0.8:8000 --server prefixd:9090";

/// Flags of `prefixd sidecar`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    target: Target,
    /// URL of an engine's HTTP API, such as `http://127.0.0.1:8000`; repeat the flag for several engines
    #[arg(long, value_name = "URL", env = "PREFIXD_ENGINE", value_delimiter = ',', required = true, value_parser = parse_url)]
    engine: Vec<BaseUrl>,
    /// Tenant that the engines serve
    #[arg(long, value_name = "ID", env = "PREFIXD_TENANT", default_value = "default", value_parser = parse::argument(parse::id))]
    tenant: String,
    /// Model name that gateways use [default: the first model that the engine lists]
    #[arg(long, value_name = "ID", env = "PREFIXD_MODEL", value_parser = parse::argument(parse::id))]
    model: Option<String>,
    /// Replica id of each engine, in the order of --engine [default: HOST:PORT of --address, or else of the engine]
    #[arg(long, value_name = "ID", env = "PREFIXD_REPLICA_ID", value_delimiter = ',', value_parser = parse::argument(parse::id))]
    replica_id: Vec<String>,
    /// URL at which gateways reach each engine, in the order of --engine [default: the URL in --engine; none if
    /// that is a loopback address and --server is not]
    #[arg(long, value_name = "URL", env = "PREFIXD_ADDRESS", value_delimiter = ',', value_parser = parse_address)]
    address: Vec<String>,
    /// Address of each engine's KV event socket, in the order of --engine; the host `*` is the engine's [default: as the engine names it]
    #[arg(long, value_name = "tcp://HOST:PORT", env = "PREFIXD_EVENTS", value_delimiter = ',')]
    events: Vec<SocketFlag>,
    /// Address of each engine's replay socket, in the order of --engine [default: as the engine names it]
    #[arg(long, value_name = "tcp://HOST:PORT", env = "PREFIXD_REPLAY", value_delimiter = ',')]
    replay: Vec<SocketFlag>,
    /// Hash scheme that lookups use
    #[arg(long, value_name = "NAME", env = "PREFIXD_HASH_SCHEME", default_value = "vllm", value_parser = parse::argument(parse::id))]
    hash_scheme: String,
    /// Role of the engines: both, prefill or decode [default: discovered, or both]
    #[arg(long, value_name = "ROLE", env = "PREFIXD_ROLE", value_parser = parse_role)]
    role: Option<Role>,
    /// File with the API key of the engines
    #[arg(long, value_name = "FILE", env = "PREFIXD_ENGINE_KEY_FILE")]
    engine_key_file: Option<PathBuf>,
    /// Directory that preserves the list of cached blocks across sidecar restarts [default: prefixd-sidecar-UID in
    /// $TMPDIR or /tmp]
    #[arg(long, value_name = "DIR", env = "PREFIXD_SIDECAR_STATE_DIR")]
    state_dir: Option<PathBuf>,
    /// Serve /healthz and /metrics on this address [default: off]
    #[arg(long, value_name = "ADDR", env = "PREFIXD_SIDECAR_HTTP")]
    http: Option<SocketAddr>,
    /// Check the engines, their KV events and the cluster, print any problems, and exit
    #[arg(long)]
    check: bool,
    /// Log format: text or json
    #[arg(long, value_name = "FORMAT", env = "PREFIXD_LOG_FORMAT", default_value = "text")]
    pub log_format: LogFormat,
    /// Log level: error, warn, info, debug or trace
    #[arg(long, value_name = "LEVEL", env = "PREFIXD_LOG_LEVEL", default_value = "info", value_parser = parse::argument(parse::log_level))]
    pub log_level: String,
}

fn parse_role(text: &str) -> Result<Role, String> {
    match text.trim().to_ascii_lowercase().as_str() {
        "both" => Ok(Role::Both),
        "prefill" => Ok(Role::Prefill),
        "decode" => Ok(Role::Decode),
        _ => Err("use both, prefill or decode".to_owned()),
    }
}

fn parse_url(text: &str) -> Result<BaseUrl, UrlError> {
    text.trim().parse()
}

/// Parses a URL for gateways, which keeps its spelling if it is complete. An empty text registers no address.
fn parse_address(text: &str) -> Result<String, UrlError> {
    match text.trim() {
        "" => Ok(String::new()),
        complete if complete.contains("://") => parse_url(complete).map(|_| complete.to_owned()),
        short => parse_url(short).map(|url| url.to_string()),
    }
}

/// The address of an engine's ZeroMQ socket.
#[derive(Clone, Debug)]
struct SocketFlag {
    /// `None` for a wildcard, as in the engine's own settings.
    host: Option<String>,
    port: String,
}

impl FromStr for SocketFlag {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let address = parse::argument(parse::host_port)(text.strip_prefix("tcp://").unwrap_or(text))?;
        let (host, port) = address.rsplit_once(':').unwrap_or_default();
        let is_wildcard = matches!(host, "*" | "0.0.0.0" | "[::]");
        Ok(Self { host: (!is_wildcard).then(|| host.to_owned()), port: port.to_owned() })
    }
}

impl SocketFlag {
    fn address(&self, engine: &BaseUrl) -> String {
        format!("tcp://{}:{}", self.host.as_deref().unwrap_or(engine.host()), self.port)
    }
}

/// Returns the `HOST:PORT` that gateways dial, and a path if several engines may share that port.
fn replica_id_of_address(address: &str) -> Result<String> {
    let url: BaseUrl = address.parse().context("--address")?;
    Ok(format!("{}:{}{}", url.host(), url.port(), url.path()))
}

/// Earlier versions took the default replica id from `--engine` even with `--address`, and saved the blocks under it.
/// An id that also fits another engine is left out, because the saved blocks may be that engine's.
fn set_earlier_ids(engines: &mut [EngineSettings]) {
    let earlier_ids: Vec<String> = engines.iter().map(|engine| default_replica_id(&engine.api.url)).collect();
    for (index, id) in earlier_ids.iter().enumerate() {
        let is_shared = earlier_ids.iter().filter(|other| *other == id).count() > 1;
        let is_in_use = engines.iter().any(|engine| engine.replica_id == *id);
        if !is_shared && !is_in_use {
            engines[index].earlier_replica_id = Some(id.clone());
        }
    }
}

impl Args {
    /// Returns the settings of each engine.
    ///
    /// # Errors
    /// An invalid URL or key file, or a flag that isn't given for each engine.
    pub fn engines(&self) -> Result<Vec<EngineSettings>> {
        let key = self.engine_key_file.as_deref().map(read_engine_key).transpose()?;
        for (flag, count) in [
            ("--replica-id", self.replica_id.len()),
            ("--address", self.address.len()),
            ("--events", self.events.len()),
            ("--replay", self.replay.len()),
        ] {
            if count > 0 && count != self.engine.len() {
                bail!("{flag} has {count} values for {} engines: pass one value per engine", self.engine.len());
            }
        }
        // The blocks may use only half of the memory, because saving them makes a copy.
        let budget = Arc::new(Budget::new(node_bytes() / 2));
        let mut engines: Vec<EngineSettings> = Vec::new();
        for (index, url) in self.engine.iter().enumerate() {
            let api = EngineApi::new(&url.to_string(), key.as_deref()).context("--engine")?;
            let socket = |flags: &[SocketFlag]| flags.get(index).map(|flag| flag.address(url));
            let address = self.address.get(index).cloned();
            let replica_id = match (self.replica_id.get(index).cloned(), &address) {
                (Some(replica_id), _) => replica_id,
                (None, Some(address)) => replica_id_of_address(address)?,
                (None, None) => default_replica_id(&api.url),
            };
            if engines.iter().any(|other| other.replica_id == replica_id) {
                bail!("two engines have the replica id {replica_id:?}: give each its own --replica-id");
            }
            let address = match address {
                Some(address) => address,
                // Gateways on other machines would dial themselves.
                None if api.url.means_own_machine() && !self.target.is_on_loopback() => String::new(),
                None => api.to_string(),
            };
            engines.push(EngineSettings {
                replica_id,
                address,
                tenant: self.tenant.clone(),
                model: self.model.clone(),
                hash_scheme: self.hash_scheme.clone(),
                role: self.role,
                events: socket(&self.events),
                replay: socket(&self.replay),
                state_dir: Some(self.state_dir.clone().unwrap_or_else(default_state_dir)),
                budget: Arc::clone(&budget),
                ..EngineSettings::new(api)
            });
        }
        if self.replica_id.is_empty() {
            set_earlier_ids(&mut engines);
        }
        Ok(engines)
    }
}

/// Runs the subcommand until SIGTERM or SIGINT.
pub(super) async fn run(args: Args) -> Result<ExitCode> {
    catch_hangups("ignoring SIGHUP: a sidecar has no settings file")?;
    start_logging(args.log_format, &args.log_level).map_err(usage)?;
    let engines = args.engines().map_err(usage)?;
    let cluster = RemoteCluster::new(args.target).map_err(usage)?;
    if args.check {
        return Ok(doctor::check_sidecar(&engines, &cluster.client()).await);
    }
    for engine in engines.iter().filter(|engine| engine.address.is_empty()) {
        tracing::warn!(replica = engine.replica_id, "{}. {}", doctor::NO_ADDRESS, doctor::NAME_THE_ADDRESS);
    }
    let bind = |address| TcpListener::bind(address).with_context(|| format!("--http {address}"));
    let http = args.http.map(bind).transpose().map_err(usage)?;
    prefixd_sidecar::run(engines, cluster, http, Box::pin(stop_signal()?)).await;
    Ok(ExitCode::SUCCESS)
}

/// Returns a future that ends at SIGTERM or SIGINT.
pub(super) fn stop_signal() -> Result<impl Future<Output = ()>> {
    let listen = |kind| signal(kind).context("can't wait for signals");
    let mut terminate = listen(SignalKind::terminate())?;
    let mut interrupt = listen(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::input::parse_flags;

    fn engines(flags: &str) -> Result<Vec<EngineSettings>> {
        parse_flags::<Args>(flags)?.engines()
    }

    #[test]
    fn each_engine_gets_its_own_values() {
        let engines = engines("--engine http://a:1,http://b:1 --replica-id x,y --events tcp://a:5,tcp://b:6").unwrap();
        let values = engines.iter().map(|engine| (engine.replica_id.as_str(), engine.address.as_str()));
        assert_eq!(values.collect::<Vec<_>>(), [("x", "http://a:1"), ("y", "http://b:1")]);
        assert_eq!(engines[1].events.as_deref(), Some("tcp://b:6"));
    }

    #[test]
    fn a_wildcard_in_a_socket_is_the_engine_s_host() {
        for (engine, socket, expected) in [
            ("http://gpu:1", "tcp://*:5557", "tcp://gpu:5557"),
            ("http://[fd00::7]:1", "tcp://[::]:5557", "tcp://[fd00::7]:5557"),
            ("http://gpu:1", "0.0.0.0:5557", "tcp://gpu:5557"),
            ("http://gpu:1", "other:5557", "tcp://other:5557"),
        ] {
            let engine = engines(&format!("--engine {engine} --events {socket} --replay {socket}")).unwrap().remove(0);
            assert_eq!([engine.events.unwrap(), engine.replay.unwrap()], [expected; 2]);
        }
    }

    #[test]
    fn the_default_id_is_what_gateways_dial() {
        for (address, id) in [
            ("http://10.0.0.7:8000", "10.0.0.7:8000"),
            ("http://[fd00::7]:8000/", "[fd00::7]:8000"),
            ("https://ingress/engine-1", "ingress:443/engine-1"),
        ] {
            assert_eq!(engines(&format!("--engine http://127.0.0.1:1 --address {address}")).unwrap()[0].replica_id, id);
        }
    }

    #[test]
    fn a_loopback_address_is_registered_only_with_nodes_on_loopback_or_on_request() {
        for (flags, expected) in [
            ("--engine http://127.0.0.1:1", "http://127.0.0.1:1"),
            ("--engine http://127.0.0.1:1 --server localhost:9,[::1]:9,http://127.0.0.2:9", "http://127.0.0.1:1"),
            ("--engine http://127.0.0.1:1 --server node:9 --address http://127.0.0.1:1", "http://127.0.0.1:1"),
            ("--engine http://gpu:1 --server node:9", "http://gpu:1"),
            ("--engine http://127.0.0.1:1 --server node:9", ""),
            ("--engine http://localhost:1 --server 127.0.0.1:9,node:9", ""),
            ("--engine http://0.0.0.0:1 --server node:9", ""),
            ("--engine http://[::]:1 --server node:9", ""),
            ("--engine http://[::ffff:127.0.0.1]:1 --server node:9", ""),
        ] {
            assert_eq!(engines(flags).unwrap()[0].address, expected, "{flags}");
        }
        let id =
            |server: &str| engines(&format!("--engine 127.0.0.1:1 --server {server}")).unwrap().remove(0).replica_id;
        assert_eq!(id("node:9"), id("127.0.0.1:9"));
    }

    #[test]
    fn an_engine_has_an_earlier_id_only_if_its_address_has_replaced_an_id_of_its_own() {
        for (flags, expected) in [
            ("--engine a:1,b:1 --address c:1,b:1", [Some("a:1"), None]),
            ("--engine a:1,b:1", [None, None]),
            ("--engine a:1,b:1 --address c:1,d:1 --replica-id x,y", [None, None]),
            ("--engine a:1,b:1 --address c:1,a:1", [None, Some("b:1")]),
            ("--engine http://a:1/x,http://a:1/y --address c:1,d:1", [None, None]),
        ] {
            let engines = engines(flags).unwrap();
            let ids: Vec<_> = engines.iter().map(|engine| engine.earlier_replica_id.as_deref()).collect();
            assert_eq!(ids, expected, "{flags}");
        }
    }

    #[test]
    fn contradicting_flags_are_refused() {
        for (flags, expected) in [
            ("--engine http://a:1,http://b:1 --replica-id x", "--replica-id has 1 values for 2 engines"),
            ("--engine http://a:1 --engine http://a:1", "two engines have the replica id"),
            ("--engine ftp://a:1", "use http://HOST:PORT"),
            ("--engine http://a:1 --address ftp://a:1", "--address"),
            ("--engine http://a:1 --log-level warning", "expected error, warn, info"),
            ("--engine http://a:1 --tenant=", "expected a name"),
            ("--engine http://a:1 --events tcp://*:0", "expected an address as host:port"),
            ("--engine http://a:1 --replay ipc:///events", "expected an address as host:port"),
            ("--engine http://a:1 --role some", "use both, prefill or decode"),
        ] {
            let error = prefixd_net::error_chain(&*engines(flags).unwrap_err());
            assert!(error.contains(expected), "{flags}: {error}");
        }
    }
}
