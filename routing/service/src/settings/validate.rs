//! Rules between the router's settings, and what the settings require of the node. Looks at values only, never at the
//! machine.

use crate::settings::table::RouterSettings;
use prefixd_net::{BaseUrl, FlagFile};
use prefixd_proto::finding::{Finding, Severity};
use prefixd_routing::finding_codes::NO_FRONTEND;
use prefixd_routing::router::AdmissionConfig;
use prefixd_server::config::extension::Requirements;
use prefixd_server::config::raw::RawSettings;
use prefixd_server::config::settings::PortSetting;
use prefixd_server::config::{Problem, Settings};
use std::path::Path;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The flag of the file with the API key of the engines.
pub(crate) const ENGINE_KEY_FLAG: &str = "engine-key-file";
/// Default of `--stop-timeout` if responses pass through the node.
const STOP_TIMEOUT: Duration = Duration::from_mins(2);

/// Checks the router's settings against each other and against those of the `node`.
pub(super) fn validate(raw: &RawSettings, node: &Settings) -> Result<Requirements, Vec<Problem>> {
    let settings = RouterSettings::parse(raw).map_err(|problem| vec![problem])?;
    let mut problems = Vec::new();
    settings.check_engine_addresses(node, &mut problems);
    settings.check_pool_names(&mut problems);
    settings.check_exposure(node, &mut problems);
    if problems.is_empty() { Ok(settings.requirements(node)) } else { Err(problems) }
}

impl RouterSettings {
    /// Returns a finding if engines are listed, but no port routes requests to them.
    pub fn missing_frontend(&self) -> Option<Finding> {
        let is_missing = !self.engines.is_empty() && self.ports().is_empty();
        let problem = "no port accepts requests for --engines, so only gRPC lookups use them";
        is_missing.then(|| Finding::new(Severity::Degraded, NO_FRONTEND, problem, "set --proxy-addr"))
    }

    /// Returns the settings of the queue. Once `stopping` is cancelled, no request is held.
    pub(crate) fn admission(&self, stopping: &CancellationToken) -> AdmissionConfig {
        AdmissionConfig {
            policies: self.routing.clone(),
            is_enabled: self.queue,
            timeout: self.admission_timeout,
            priority_header: self.priority_header.clone(),
            max_waiting_requests: u32::try_from(self.max_waiting_requests).unwrap_or(u32::MAX),
            stopping: stopping.clone(),
        }
    }

    /// Returns the ports that are turned on.
    fn ports(&self) -> Vec<PortSetting> {
        let optional = [
            ("endpoint_picker_addr", self.endpoint_picker_addr),
            ("endpoint_picker_health_addr", self.endpoint_picker_health_addr),
            ("route_addr", self.route_addr),
            ("proxy_addr", self.proxy_addr),
        ];
        let mut ports: Vec<_> =
            optional.into_iter().filter_map(|(key, addr)| Some(PortSetting { key, addr: addr? })).collect();
        ports.extend(
            self.pool_picker_addrs.iter().map(|(_, addr)| PortSetting { key: "pool_picker_addrs", addr: *addr }),
        );
        ports
    }

    fn requirements(&self, node: &Settings) -> Requirements {
        let has_proxy = self.proxy_addr.is_some();
        let has_picker = self.endpoint_picker_addr.is_some() || !self.pool_picker_addrs.is_empty();
        let mut output_files = Vec::new();
        if let Some(path) = self.access_log.clone().filter(|path| path != Path::new("-")) {
            output_files.push(FlagFile { flag: "access-log", path });
        }
        if let Some(path) = self.record_trace.clone() {
            output_files.push(FlagFile { flag: "record-trace", path });
        }
        Requirements {
            ports: self.ports(),
            key_flags: &[ENGINE_KEY_FLAG],
            output_files,
            stop_timeout: (has_proxy || has_picker).then_some(STOP_TIMEOUT),
            // Gateways and load balancers poll the health of a node, and in full duplex Envoy fails a request that it
            // sends to a closed port.
            needs_stop_notice: has_picker || has_proxy && node.peers.len() > 1,
            outlives_disk: has_proxy || has_picker || self.route_addr.is_some(),
        }
    }

    /// Rejects engines whose address is a port of this node.
    fn check_engine_addresses(&self, node: &Settings, problems: &mut Vec<Problem>) {
        for PortSetting { key, addr } in node.ports().into_iter().chain(self.ports()) {
            let is_here = |url: &BaseUrl| match url.ip() {
                Some(ip) if !addr.ip().is_unspecified() => ip == addr.ip(),
                _ => url.is_loopback() && (addr.ip().is_loopback() || addr.ip().is_unspecified()),
            };
            let engine = self.engines.urls().find(|url| url.port() == addr.port() && is_here(url));
            if let Some(url) = engine.filter(|_| addr.port() != 0) {
                problems.push(Problem::new(key, &format!("is the address of the engine {url}: use another port")));
            }
        }
    }

    fn check_pool_names(&self, problems: &mut Vec<Problem>) {
        for (pool, _) in self.pool_picker_addrs.iter().filter(|(pool, _)| !self.engines.contains(pool)) {
            problems.push(Problem::new("pool_picker_addrs", &format!("--engines has no pool {pool:?}")));
        }
        for pool in self.routing.keys().filter(|name| *name != "*" && !self.engines.contains(name)) {
            problems.push(Problem::new("routing", &format!("--engines has no pool {pool:?}")));
        }
    }

    /// Warns about the ports that other machines can use without a token.
    pub fn log_open_ports(&self, node: &Settings) {
        for PortSetting { key, addr } in self.ports().into_iter().filter(|port| !port.addr.ip().is_loopback()) {
            let needs_token = match key {
                "endpoint_picker_health_addr" => continue,
                "endpoint_picker_addr" | "pool_picker_addrs" if self.insecure_endpoint_picker => false,
                _ => node.tenant_token_file.is_some(),
            };
            if !needs_token {
                tracing::warn!(%addr, "--{} has no authentication: anyone who can connect can use it", key.replace('_', "-"));
            }
        }
    }

    /// Rejects ports that other machines could use without a token, unless `--insecure-anonymous-clients` allows it.
    fn check_exposure(&self, node: &Settings, problems: &mut Vec<Problem>) {
        if self.insecure_anonymous_clients || node.tenant_token_file.is_some() {
            return;
        }
        for PortSetting { key, addr } in self.ports().into_iter().filter(|port| !port.addr.ip().is_loopback()) {
            let risk = match key {
                "endpoint_picker_health_addr" => continue,
                "endpoint_picker_addr" | "pool_picker_addrs" if self.insecure_endpoint_picker => continue,
                "proxy_addr" => "can send prompts to the engines",
                _ => "learns which engine has a prompt cached",
            };
            let reason = format!(
                "{addr} is not a loopback address and needs no token: set --tenant-token-file, or bind 127.0.0.1, or \
                 accept with --insecure-anonymous-clients that everyone who can connect {risk}"
            );
            problems.push(Problem::new(key, &reason));
        }
    }
}
