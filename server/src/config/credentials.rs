//! All certificates and tokens of a node: opened before a port is bound, reloaded while the node runs. TLS is in
//! [`prefixd_net::certificates`], the verification of tokens in [`crate::auth`]. A file is identified by its flag,
//! without the leading `--`.

use crate::auth::tenant_file::KeysByToken;
use crate::auth::token_file::TokenFileError;
use crate::auth::token_review::{TokenReviewConfig, TokenReviewer};
use crate::auth::token_set::TokenSet;
use crate::auth::{HttpTokens, TenantTokens};
use crate::config::Config;
use anyhow::anyhow;
use prefixd_net::certificates::PortCertificates;
use prefixd_net::reload::{Commit, LoadError, Reload, ReloadCounts, Reloadable, reload_periodically};
use prefixd_net::{BoxError, FileContent, FileError, FlagFile};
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
    /// The API keys of the extension.
    api_keys: Vec<ApiKey>,
    startup_files: StartupFiles,
    reload_interval: Duration,
}

/// An API key that the extension sends. It exists even if its flag is unset, because a reload may set the flag.
struct ApiKey {
    flag: &'static str,
    /// The value of the Authorization header; `None` while the flag is unset.
    header: Arc<Reloadable<Option<String>>>,
}

impl ApiKey {
    fn open(config: &Config, flag: &'static str) -> Result<Self, LoadError> {
        let files = configured_files(config, [flag]);
        Ok(Self { flag, header: Reloadable::open(files, parse_authorization)? })
    }

    fn current_header(&self) -> Option<String> {
        Option::clone(&self.header.current())
    }
}

/// The certificates and token files that were opened at the start. A reload can change their paths, but not add any.
#[derive(Default)]
struct StartupFiles {
    reloadables: Vec<Arc<dyn Reload>>,
}

impl StartupFiles {
    /// Opens the file of a flag, and keeps its value for reloads. Returns `None` if the flag is unset.
    fn open<T: Send + Sync + 'static, E: Into<BoxError> + 'static>(
        &mut self,
        config: &Config,
        flag: &'static str,
        parse: fn(&[u8]) -> Result<T, E>,
    ) -> Result<Option<Arc<Reloadable<T>>>, LoadError> {
        self.open_tokens(config, flag, parse, |_| false)
    }

    /// Like [`StartupFiles::open`], for a file with the tokens of callers. See [`Reloadable::open_tokens`].
    fn open_tokens<T: Send + Sync + 'static, E: Into<BoxError> + 'static>(
        &mut self,
        config: &Config,
        flag: &'static str,
        parse: fn(&[u8]) -> Result<T, E>,
        is_empty: fn(&T) -> bool,
    ) -> Result<Option<Arc<Reloadable<T>>>, LoadError> {
        let files = configured_files(config, [flag]);
        if files.is_empty() {
            return Ok(None);
        }
        let build = move |contents: &[FileContent]| match contents {
            [content] => Ok(parse(&content.bytes).map_err(|error| content.error(error))?),
            _ => Err(anyhow!("--{flag}: expected one file")),
        };
        let value = Reloadable::open_tokens(files, build, is_empty)?;
        self.reloadables.push(value.clone());
        Ok(Some(value))
    }
}

impl Credentials {
    /// Opens all files of the configuration.
    ///
    /// # Errors
    /// The first file that can't be read or is invalid. The message names its flag.
    pub fn open(config: &Config) -> Result<Self, LoadError> {
        let settings = &config.settings;
        let mut startup_files = StartupFiles::default();
        // Validation has ensured that a port has either all of its required files or none.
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
            startup_files.reloadables.push(port.configs.clone());
        }
        let policy = startup_files.open_tokens(config, "policy-token-file", TokenSet::parse, TokenSet::is_empty)?;
        let controller =
            startup_files.open_tokens(config, "controller-token-file", TokenSet::parse, TokenSet::is_empty)?;
        let reviewer = open_token_reviewer(config, &mut startup_files)?;
        let tenants =
            startup_files.open_tokens(config, "tenant-token-file", KeysByToken::parse, KeysByToken::is_empty)?;
        let mut api_keys = Vec::new();
        for flag in config.extension.iter().flat_map(|extension| extension.key_flags) {
            api_keys.push(ApiKey::open(config, flag)?);
        }
        Ok(Self {
            grpc,
            internal,
            node,
            http_tokens: Arc::new(HttpTokens { policy, controller, reviewer }),
            tenants: TenantTokens::new(tenants),
            api_keys,
            startup_files,
            reload_interval: settings.reload_interval,
        })
    }

    /// Returns the current Authorization header for the key file of an extension's flag; `None` if the flag isn't set.
    pub fn authorization(&self, flag: &str) -> Option<String> {
        self.api_keys.iter().find(|key| key.flag == flag)?.current_header()
    }

    pub(super) fn reloadables(&self) -> impl Iterator<Item = Arc<dyn Reload>> {
        let api_keys = self.api_keys.iter().map(|key| key.header.clone() as Arc<dyn Reload>);
        self.startup_files.reloadables.iter().cloned().chain(api_keys)
    }

    /// Reloads the files whose contents have changed. Blocking.
    pub(crate) fn reload_contents(&self) {
        for value in self.reloadables() {
            value.reload();
        }
    }

    /// Opens the files whose paths differ in `config`. They take effect when the returned commits run. Blocking.
    ///
    /// # Errors
    /// The first file that can't be read or is invalid. The message names its flag.
    pub(crate) fn prepare_reload(&self, config: &Config) -> Result<Vec<Commit>, LoadError> {
        let mut commits = Vec::new();
        for value in &self.startup_files.reloadables {
            let files = configured_files(config, value.files().iter().map(|file| file.flag));
            commits.extend(prepare_if_paths_differ(value.clone(), files)?);
        }
        for key in &self.api_keys {
            let files = configured_files(config, [key.flag]);
            commits.extend(prepare_if_paths_differ(key.header.clone(), files)?);
        }
        Ok(commits)
    }

    /// Starts a task that reloads changed files until `stopping` is cancelled.
    pub fn watch(&self, stopping: CancellationToken) {
        tokio::spawn(reload_periodically(self.reloadables().collect(), self.reload_interval, stopping));
    }

    /// Returns the numbers of reloads of each value that has a file.
    pub fn reload_counts(&self) -> Vec<ReloadCounts> {
        self.reloadables().filter_map(|value| value.counts()).collect()
    }

    /// Returns the ports that use TLS, by name.
    pub fn ports(&self) -> impl Iterator<Item = (&'static str, &PortCertificates)> {
        let ports = [("grpc", &self.grpc), ("internal", &self.internal), ("node", &self.node)];
        ports.into_iter().filter_map(|(name, port)| Some((name, port.as_ref()?)))
    }
}

/// Returns the files that `config` names for these flags. Flags that are unset are skipped.
fn configured_files(config: &Config, flags: impl IntoIterator<Item = &'static str>) -> Vec<FlagFile> {
    flags.into_iter().filter_map(|flag| configured_file(config, flag)).collect()
}

/// Looks up a file by the name of its flag, because this crate has no typed settings for the extension's flags.
fn configured_file(config: &Config, flag: &'static str) -> Option<FlagFile> {
    let setting_key = flag.replace('-', "_");
    let path = config.raw.text(&setting_key)?;
    Some(FlagFile { flag, path: path.into() })
}

fn prepare_if_paths_differ(value: Arc<dyn Reload>, files: Vec<FlagFile>) -> Result<Option<Commit>, LoadError> {
    if *value.files() == files { Ok(None) } else { value.prepare(files).map(Some) }
}

fn open_token_reviewer(config: &Config, startup_files: &mut StartupFiles) -> Result<Option<TokenReviewer>, LoadError> {
    let settings = &config.settings;
    let Some(url) = settings.token_review_url.clone() else { return Ok(None) };
    let ca = if url.is_https() {
        startup_files.open(config, "token-review-ca-file", prefixd_net::client_config_from_ca)?
    } else {
        None
    };
    let review_config = TokenReviewConfig {
        ca,
        own_token: startup_files.open(config, "token-review-token-file", parse_own_token)?,
        users: settings.token_review_users.clone(),
        timeout: config.limits.token_review_timeout,
        url,
    };
    Ok(Some(TokenReviewer::new(review_config)))
}

/// Reads the value that [`Credentials::authorization`] would have with this configuration. Blocking.
///
/// # Errors
/// The file can't be read, or contains no key.
pub fn read_authorization(config: &Config, flag: &'static str) -> Result<Option<String>, LoadError> {
    Ok(ApiKey::open(config, flag)?.current_header())
}

/// Builds the Authorization header from the key file. `contents` is empty while the flag is unset.
fn parse_authorization(contents: &[FileContent]) -> Result<Option<String>, FileError> {
    let Some(content) = contents.first() else { return Ok(None) };
    let key = parse_own_token(&content.bytes).map_err(|error| content.error(error))?;
    Ok(Some(format!("Bearer {key}")))
}

/// Parses a file with one token that this node sends: its service account token, or an API key.
fn parse_own_token(content: &[u8]) -> Result<String, TokenFileError> {
    let token = std::str::from_utf8(content).map_err(|_| TokenFileError::NotUtf8)?.trim();
    let is_valid = !token.is_empty() && token.bytes().all(|b| b.is_ascii_graphic());
    is_valid.then(|| token.to_owned()).ok_or(TokenFileError::NoToken)
}
