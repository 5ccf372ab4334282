//! All certificates and tokens of a node: opened before a port is bound, reloaded while the node runs. TLS is in
//! [`prefixd_net::certificates`], the verification of tokens in [`crate::auth`].

use crate::advice::lookup::duration;
use crate::auth::tenant_file::TenantTable;
use crate::auth::token_review::{TokenReviewConfig, TokenReviewer};
use crate::auth::token_set::TokenSet;
use crate::auth::{HttpTokens, TenantTokens};
use crate::config::Config;
use crate::finding_codes as codes;
use prefixd_net::certificates::{self, PortCertificates};
use prefixd_net::reload::{Commit, Reload, Reloadable, reload_periodically};
use prefixd_net::{FileContent, FlagFile};
use prefixd_proto::finding::{Finding, Severity};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Certificates and tokens of one node.
#[derive(Default)]
pub struct Credentials {
    /// Certificates of the gRPC port; `None` without TLS.
    pub grpc: Option<PortCertificates>,
    /// Certificates of the internal HTTP port; `None` without TLS.
    pub internal: Option<PortCertificates>,
    /// Certificates of the node port; `None` without TLS.
    pub node: Option<PortCertificates>,
    /// Tokens for the internal HTTP port.
    pub http_tokens: Arc<HttpTokens>,
    /// Tokens of tenants for the gRPC port.
    pub tenants: Arc<TenantTokens>,
    /// The API keys of the extension, by flag. Each exists without a file too, because a reload may name one.
    keys: Vec<(&'static str, Arc<Reloadable<Option<String>>>)>,
    reloadable: Vec<Arc<dyn Reload>>,
    interval: Duration,
}

impl Credentials {
    /// Opens all files of the configuration.
    ///
    /// # Errors
    /// The first file that can't be read or is invalid, by its flag.
    pub fn open(config: &Config) -> Result<Self, String> {
        let settings = &config.settings;
        let mut reloadable: Vec<Arc<dyn Reload>> = Vec::new();
        let grpc = match (settings.tls_cert_file.clone(), settings.tls_key_file.clone()) {
            (Some(cert), Some(key)) => Some(PortCertificates::grpc(cert, key, settings.tls_client_ca_file.clone())?),
            _ => None,
        };
        let internal = match (settings.internal_tls_cert_file.clone(), settings.internal_tls_key_file.clone()) {
            (Some(cert), Some(key)) => Some(PortCertificates::internal(cert, key)?),
            _ => None,
        };
        let node_files = (&settings.node_tls_cert_file, &settings.node_tls_key_file, &settings.node_tls_ca_file);
        let node = match node_files {
            (Some(cert), Some(key), Some(ca)) => Some(PortCertificates::node(cert.clone(), key.clone(), ca.clone())?),
            _ => None,
        };
        for port in grpc.iter().chain(&internal).chain(&node) {
            reloadable.push(port.configs.clone());
        }
        let policy = settings.policy_token_file.as_ref();
        let policy = open("policy-token-file", policy, TokenSet::parse, &mut reloadable)?;
        let controller = settings.controller_token_file.as_ref();
        let controller = open("controller-token-file", controller, TokenSet::parse, &mut reloadable)?;
        let http_tokens = HttpTokens::new(policy, controller, open_token_reviewer(config, &mut reloadable)?);
        let tenants = settings.tenant_token_file.as_ref();
        let tenants = open("tenant-token-file", tenants, TenantTable::parse, &mut reloadable)?;
        let mut keys = Vec::new();
        for flag in config.extension.iter().flat_map(|extension| extension.key_flags) {
            keys.push((*flag, Reloadable::open(key_files(config, flag), parse_authorization)?));
        }
        Ok(Self {
            grpc,
            internal,
            node,
            http_tokens: Arc::new(http_tokens),
            tenants: TenantTokens::new(tenants),
            keys,
            reloadable,
            interval: settings.reload_interval,
        })
    }

    /// Returns the current Authorization header for the key file of an extension's flag; `None` if the flag isn't set.
    pub fn authorization(&self, flag: &str) -> Option<String> {
        let (_, key) = self.keys.iter().find(|(own_flag, _)| *own_flag == flag)?;
        Option::clone(&key.current())
    }

    fn values(&self) -> impl Iterator<Item = Arc<dyn Reload>> {
        let keys = self.keys.iter().map(|(_, key)| key.clone() as Arc<dyn Reload>);
        self.reloadable.iter().cloned().chain(keys)
    }

    /// Reloads the files that have changed. Blocking.
    pub(crate) fn reload(&self) {
        for value in self.values() {
            value.reload();
        }
    }

    /// Opens the files for which `config` has other paths. Nothing changes until the results are called. Blocking.
    ///
    /// # Errors
    /// The first file that can't be read or is invalid, by its flag.
    pub(crate) fn prepare(&self, config: &Config) -> Result<Vec<Commit>, String> {
        let configured =
            |file: &FlagFile| FlagFile { flag: file.flag, path: config.raw.text(&file.flag.replace('-', "_")).into() };
        let mut commits = Vec::new();
        let mut prepare = |value: Arc<dyn Reload>, files: Vec<FlagFile>| {
            if *value.files() != files {
                commits.push(value.prepare(files)?);
            }
            Ok::<(), String>(())
        };
        for value in &self.reloadable {
            prepare(value.clone(), value.files().iter().map(configured).collect())?;
        }
        for (flag, key) in &self.keys {
            prepare(key.clone(), key_files(config, flag))?;
        }
        Ok(commits)
    }

    /// Findings about the certificates that expire or are refused, and the files that are invalid.
    pub(crate) fn findings(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        for (name, port) in self.ports() {
            let (flag, ..) = port.configs.counts();
            let Some(seconds) = port.seconds_until_expiry() else { continue };
            let fix = "replace the file";
            if seconds > 0 {
                let time = duration(seconds.unsigned_abs() * 1_000_000);
                let problem = format!("the certificate in --{flag} expires in {time}");
                findings.push(Finding::new(Severity::Degraded, codes::CERTIFICATE_EXPIRING, problem, fix));
            } else {
                let severity = if name == "grpc" { Severity::Failing } else { Severity::Degraded };
                let problem = format!("the certificate in --{flag} has expired");
                findings.push(Finding::new(severity, codes::CERTIFICATE_EXPIRED, problem, fix));
            }
        }
        if let Some(failures) = self.grpc.as_ref().and_then(PortCertificates::failing_handshakes) {
            // Anybody can fail a handshake, so a certificate that has worked is no reason for an alarm.
            let severity = if failures.has_certificate_worked { Severity::Degraded } else { Severity::Failing };
            let problem = format!("{} of the last {} TLS handshakes failed", failures.failed, failures.total);
            let fix = "check that clients trust the certificate in --tls-cert-file, and that it has the name that \
                       they use";
            findings.push(Finding::new(severity, codes::HANDSHAKES_FAILING, problem, fix));
        }
        for error in self.values().filter_map(|value| value.error()) {
            let problem = format!("{error}; the previous content stays in use");
            findings.push(Finding::new(Severity::Degraded, codes::FILE_REJECTED, problem, ""));
        }
        findings
    }

    /// Starts a task that reloads changed files until `stopping` is cancelled.
    pub fn watch(&self, stopping: CancellationToken) {
        tokio::spawn(reload_periodically(self.values().collect(), self.interval, stopping));
    }

    /// Returns the flag, the number of reloads and the number of failed reloads of each watched value.
    pub fn reloads(&self) -> Vec<(&'static str, u64, u64)> {
        self.values().filter(|value| !value.files().is_empty()).map(|value| value.counts()).collect()
    }

    /// Returns the ports that use TLS, by name.
    pub fn ports(&self) -> impl Iterator<Item = (&'static str, &PortCertificates)> {
        let ports = [("grpc", &self.grpc), ("internal", &self.internal), ("node", &self.node)];
        ports.into_iter().filter_map(|(name, port)| Some((name, port.as_ref()?)))
    }

    /// Logs a warning for each port that other machines can use without authentication or encryption.
    pub fn log_warnings(&self, config: &Config) {
        let settings = &config.settings;
        let is_exposed = |addr: std::net::SocketAddr| !addr.ip().is_loopback();
        let (grpc, internal, node) = (settings.grpc_addr, settings.internal_addr, settings.node_addr);
        if is_exposed(grpc) && self.grpc.is_none() && settings.tenant_token_file.is_some() {
            tracing::warn!(addr = %grpc, "--grpc-addr has no TLS: tenants' tokens are sent unencrypted");
        }
        if is_exposed(grpc) && settings.tenant_token_file.is_none() && settings.tls_client_ca_file.is_none() {
            tracing::warn!(addr = %grpc, "--grpc-addr has no authentication: anyone who can connect can read and change all entries");
        }
        if is_exposed(internal) && self.http_tokens.allows_everyone() {
            tracing::warn!(addr = %internal, "--internal-addr needs no token: anyone who can connect can set policies");
        }
        if is_exposed(internal) && self.internal.is_none() && !self.http_tokens.allows_everyone() {
            tracing::warn!(addr = %internal, "--internal-addr has no TLS: the controller's tokens are sent unencrypted");
        }
        if is_exposed(node) && self.node.is_none() {
            tracing::warn!(addr = %node, "--node-addr has no TLS: anyone who can connect can change all data");
        }
    }
}

fn open<T: Send + Sync + 'static>(
    flag: &'static str,
    path: Option<&PathBuf>,
    parse: impl Fn(&[u8]) -> Result<T, String> + Send + Sync + 'static,
    reloadable: &mut Vec<Arc<dyn Reload>>,
) -> Result<Option<Arc<Reloadable<T>>>, String> {
    let Some(path) = path else { return Ok(None) };
    let file = FlagFile { flag, path: path.clone() };
    let build = move |contents: &[FileContent]| match contents {
        [content] => parse(&content.bytes).map_err(|reason| content.error(&reason)),
        _ => Err(format!("--{flag}: expected one file")),
    };
    let value = Reloadable::open(vec![file], build)?;
    reloadable.push(value.clone());
    Ok(Some(value))
}

fn open_token_reviewer(
    config: &Config,
    reloadable: &mut Vec<Arc<dyn Reload>>,
) -> Result<Option<TokenReviewer>, String> {
    let settings = &config.settings;
    let Some(url) = settings.token_review_url.clone() else { return Ok(None) };
    let ca = settings.token_review_ca_file.as_ref().filter(|_| url.is_https());
    let own_token = settings.token_review_token_file.as_ref();
    let config = TokenReviewConfig {
        ca: open("token-review-ca-file", ca, certificates::client_config_from_ca, reloadable)?,
        own_token: open("token-review-token-file", own_token, parse_own_token, reloadable)?,
        users: settings.token_review_users.clone(),
        timeout: config.limits.token_review_timeout,
        url,
    };
    Ok(Some(TokenReviewer::new(config)))
}

/// Reads the value that [`Credentials::authorization`] would have with this configuration. Blocking.
///
/// # Errors
/// The file can't be read, or contains no key.
pub fn read_authorization(config: &Config, flag: &'static str) -> Result<Option<String>, String> {
    let key = Reloadable::open(key_files(config, flag), parse_authorization)?;
    Ok(Option::clone(&key.current()))
}

fn key_files(config: &Config, flag: &'static str) -> Vec<FlagFile> {
    let path = config.raw.text(&flag.replace('-', "_"));
    if path.is_empty() { Vec::new() } else { vec![FlagFile { flag, path: path.into() }] }
}

fn parse_authorization(contents: &[FileContent]) -> Result<Option<String>, String> {
    let Some(content) = contents.first() else { return Ok(None) };
    let key = parse_own_token(&content.bytes).map_err(|reason| content.error(&reason))?;
    Ok(Some(format!("Bearer {key}")))
}

/// Parses a token that authenticates this node, to the Kubernetes API server or with an API key.
fn parse_own_token(content: &[u8]) -> Result<String, String> {
    let token = std::str::from_utf8(content).unwrap_or_default().trim();
    let is_valid = !token.is_empty() && token.bytes().all(|b| b.is_ascii_graphic());
    is_valid.then(|| token.to_owned()).ok_or_else(|| "contains no token".into())
}
