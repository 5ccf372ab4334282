//! The command-line flags that connect a command to a cluster, and advice for calls that fail.

use crate::{Client, ClientConfig, Error};
use prefixd_api::call_failure::CallFailure;
use prefixd_net::{BaseUrl, FileError, FlagFile, IdentityFiles, TlsError, client_config_from_files, duration};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;
use tonic::{Code, Status};

/// Port of a node on this machine.
const DEFAULT_ADDRESS: &str = "127.0.0.1:9090";
/// The values of `--timeout` that commands accept.
pub const TIMEOUTS: RangeInclusive<Duration> = Duration::from_millis(1)..=Duration::from_secs(3_600);

/// Why no client can be created from the flags.
#[derive(Debug, thiserror::Error)]
pub enum FlagError {
    /// An address is invalid.
    #[error("--server: {0}")]
    Server(#[source] Error),
    /// The CA, the certificate or the key can't be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The token file can't be read, or contains no token.
    #[error(transparent)]
    Token(#[from] FileError),
}

/// The flag that selects the cluster in every command.
#[derive(Clone, Debug, clap::Args)]
pub struct Servers {
    /// gRPC addresses of one or more nodes; if a node fails, the next node is tried [default: 127.0.0.1:9090]
    #[arg(
        long,
        value_name = "ADDR[,ADDR...]",
        env = "PREFIXD_SERVER",
        value_delimiter = ',',
        num_args = 1,
        global = true
    )]
    server: Option<Vec<String>>,
}

impl Servers {
    /// Returns the addresses; `None` if the user has named no cluster.
    pub fn given(&self) -> Option<&[String]> {
        self.server.as_deref()
    }
}

/// Connection flags, shared by all clients.
#[derive(Clone, Debug, clap::Args)]
pub struct Target {
    #[command(flatten)]
    servers: Servers,
    /// Timeout of a call including all retries; a number without a unit is in seconds [default: 2s for reads, 15s for writes]
    #[arg(long, value_name = "DURATION", value_parser = duration::flag_in_seconds(TIMEOUTS))]
    timeout: Option<Duration>,
    /// Enable TLS and trust this CA (PEM file)
    #[arg(long, value_name = "FILE", env = "PREFIXD_CLIENT_TLS_CA")]
    tls_ca: Option<PathBuf>,
    /// Client certificate (PEM file), if the nodes require one
    #[arg(long, value_name = "FILE", env = "PREFIXD_CLIENT_TLS_CERT", requires_all = ["tls_ca", "tls_key"])]
    tls_cert: Option<PathBuf>,
    /// Private key of --tls-cert
    #[arg(long, value_name = "FILE", env = "PREFIXD_CLIENT_TLS_KEY", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// File with the tenant's bearer token
    #[arg(long, value_name = "FILE", env = "PREFIXD_CLIENT_TOKEN_FILE")]
    token_file: Option<PathBuf>,
}

impl Target {
    /// True if the user has named a cluster.
    pub fn is_given(&self) -> bool {
        self.servers.given().is_some()
    }

    /// True if all nodes are named by loopback addresses, as the default node is.
    pub fn is_on_loopback(&self) -> bool {
        let is_local = |address: &String| address.trim().parse::<BaseUrl>().is_ok_and(|url| url.means_own_machine());
        self.servers.given().unwrap_or_default().iter().all(is_local)
    }

    /// Sets the timeout of calls if the user has given none.
    #[must_use]
    pub fn with_default_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = self.timeout.or(Some(timeout));
        self
    }

    /// Creates a client with these flags.
    ///
    /// # Errors
    /// An invalid address, and files that can't be read or parsed.
    pub fn client(&self) -> Result<Client, FlagError> {
        Client::new(self.config()?).map_err(FlagError::Server)
    }

    /// Returns the configuration of a client with these flags.
    ///
    /// # Errors
    /// Files that can't be read or parsed.
    pub fn config(&self) -> Result<ClientConfig, FlagError> {
        let default = [DEFAULT_ADDRESS.to_owned()];
        let addresses = self.servers.given().unwrap_or(&default);
        let mut config = ClientConfig::new(addresses);
        if let Some(timeout) = self.timeout {
            config.read_deadline = timeout;
            config.write_deadline = timeout;
        }
        // No request waits for the lookup of a command.
        config.lookup_deadline = Some(config.read_deadline);
        if let Some(ca) = FlagFile::optional("tls-ca", self.tls_ca.as_ref()) {
            let cert = FlagFile::optional("tls-cert", self.tls_cert.as_ref());
            let key = FlagFile::optional("tls-key", self.tls_key.as_ref());
            let identity = cert.zip(key).map(|(cert, key)| IdentityFiles { cert, key });
            config.tls = Some(client_config_from_files(&ca, identity.as_ref())?);
        }
        if let Some(file) = FlagFile::optional("token-file", self.token_file.as_ref()) {
            let content = file.read()?;
            let token = std::str::from_utf8(&content.bytes).unwrap_or_default().trim();
            let with_token = if token.is_empty() { None } else { config.with_token(token) };
            config = with_token.ok_or_else(|| file.error("contains no token"))?;
        }
        Ok(config)
    }
}

/// Describes the error of a call, with the next step if there is an obvious one.
pub fn with_next_step(error: &Error) -> String {
    describe(error, "give the tenant's token with --token-file")
}

/// Like [`with_next_step`], for commands that create tenants of their own.
pub fn with_next_step_for_own_tenants(error: &Error) -> String {
    describe(error, "this command needs a --token-file with a token for all tenants (*)")
}

fn describe(error: &Error, token_advice: &str) -> String {
    let step = match error {
        Error::Exhausted { status, earlier: Some((_, earlier)), .. } => {
            next_step(status, token_advice).or_else(|| next_step(earlier, token_advice))
        }
        Error::Refused { status, .. } | Error::Exhausted { status, .. } => next_step(status, token_advice),
        _ => None,
    };
    match step {
        Some(step) => format!("{error}\n{step}"),
        None => error.to_string(),
    }
}

fn next_step(status: &Status, token_advice: &str) -> Option<String> {
    let is_tls_failure = |why: &str| why.contains("certificate") || why.contains("corrupt message");
    match CallFailure::from_status(status) {
        CallFailure::Unreachable(why) if !is_tls_failure(&why) => {
            Some("Is a node running at this address? `prefixd serve` starts one.".to_owned())
        }
        CallFailure::Answered { code: Code::Unauthenticated | Code::PermissionDenied, .. } => {
            Some(format!("Tenant tokens are on: {token_advice}."))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_the_next_step() {
        let refused = |status| Error::Refused { endpoint: "n0:9090".into(), status: Box::new(status) };
        let error = refused(Status::permission_denied("the token may not use this tenant_id"));
        assert!(
            with_next_step(&error).ends_with("give the tenant's token with --token-file."),
            "{}",
            with_next_step(&error)
        );
        assert!(with_next_step_for_own_tenants(&error).ends_with("a token for all tenants (*)."));
        let error = refused(Status::internal("a defect"));
        assert_eq!(with_next_step(&error), error.to_string());
    }
}
