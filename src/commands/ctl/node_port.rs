//! Connection to the admin service on a node port.

use crate::commands::ports::Discovery;
use crate::error::usage;
use anyhow::{Result, anyhow, bail, ensure};
use prefixd_net::tls::{self, ClientTls};
use prefixd_net::{FlagFile, IdentityFiles, client_config_from_files};
use prefixd_proto::admin::StatusRequest;
use prefixd_proto::admin::admin_client::AdminClient;
use prefixd_proto::call_failure::{CallFailure, ServerPort};
use prefixd_proto::json::hex;
use std::error::Error;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

/// Node port of a node with default settings on this machine.
const DEFAULT_ADDRESS: &str = "127.0.0.1:9091";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for which a refused connection is tried again. The network of a container may need some seconds to admit a new pod.
const CONNECT_RETRY_LIMIT: Duration = Duration::from_secs(5);
const CONNECT_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum size of a response. A list of replicas may have thousands of long names.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// A node port, and how to connect to it.
#[derive(Clone, Debug)]
pub(crate) struct NodePort {
    /// `host:port`.
    pub(crate) address: String,
    /// Id of the cluster that must answer, in hexadecimal; `None` accepts any cluster.
    pub(crate) cluster: Option<String>,
    /// The gRPC address at which a node has named this port; `None` if the port wasn't discovered.
    pub(crate) named_by: Option<String>,
    pub(crate) tls: NodeTls,
}

/// Flags for TLS on a node port.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct NodeTls {
    /// Enable TLS for the node port and trust this CA (PEM file)
    #[arg(long, value_name = "FILE", env = "PREFIXD_CTL_TLS_CA", global = true)]
    pub(crate) tls_ca: Option<PathBuf>,
    /// Client certificate (PEM file), signed by the nodes' CA
    #[arg(long, value_name = "FILE", env = "PREFIXD_CTL_TLS_CERT", global = true)]
    pub(crate) tls_cert: Option<PathBuf>,
    /// Private key of --tls-cert
    #[arg(long, value_name = "FILE", env = "PREFIXD_CTL_TLS_KEY", global = true)]
    pub(crate) tls_key: Option<PathBuf>,
    /// Name to expect in the node's certificate [default: the host of the node port]
    #[arg(long, value_name = "NAME", env = "PREFIXD_CTL_TLS_SERVER_NAME", global = true)]
    pub(crate) tls_server_name: Option<String>,
    #[arg(skip)]
    pub(crate) flags: TlsFlags,
}

/// Flags for TLS on a node port, of commands that also have flags for the gRPC port.
#[derive(Debug, clap::Args)]
pub(crate) struct AdminTls {
    /// Enable TLS for the node port and trust this CA (PEM file)
    #[arg(long, value_name = "FILE", env = "PREFIXD_CTL_TLS_CA")]
    admin_tls_ca: Option<PathBuf>,
    /// Client certificate for the node port (PEM file)
    #[arg(long, value_name = "FILE", env = "PREFIXD_CTL_TLS_CERT")]
    admin_tls_cert: Option<PathBuf>,
    /// Private key of --admin-tls-cert
    #[arg(long, value_name = "FILE", env = "PREFIXD_CTL_TLS_KEY")]
    admin_tls_key: Option<PathBuf>,
    /// Name to expect in the node's certificate [default: the host of the node port]
    #[arg(long, value_name = "NAME", env = "PREFIXD_CTL_TLS_SERVER_NAME")]
    admin_tls_server_name: Option<String>,
}

impl AdminTls {
    /// Returns the same files, with the names of these flags for error messages.
    pub(crate) fn files(&self) -> NodeTls {
        NodeTls {
            tls_ca: self.admin_tls_ca.clone(),
            tls_cert: self.admin_tls_cert.clone(),
            tls_key: self.admin_tls_key.clone(),
            tls_server_name: self.admin_tls_server_name.clone(),
            flags: TlsFlags { ca: "admin-tls-ca", cert: "admin-tls-cert", key: "admin-tls-key" },
        }
    }
}

/// Names of the flags for TLS in error messages.
#[derive(Copy, Clone, Debug)]
pub(crate) struct TlsFlags {
    pub(crate) ca: &'static str,
    pub(crate) cert: &'static str,
    pub(crate) key: &'static str,
}

impl Default for TlsFlags {
    fn default() -> Self {
        Self { ca: "tls-ca", cert: "tls-cert", key: "tls-key" }
    }
}

impl NodePort {
    /// Returns the node port at an address, whatever its cluster.
    pub(crate) fn at(address: &str, tls: NodeTls) -> Self {
        Self { address: address.to_owned(), cluster: None, named_by: None, tls }
    }

    /// Returns the node port in `--admin`, or else that of a node in `--server`. The default address is used only if
    /// the user has given neither.
    pub(in crate::commands) async fn select(
        admin: Option<&str>,
        discovery: Option<Discovery>,
        tls: NodeTls,
    ) -> Result<Self> {
        match (admin, discovery) {
            (Some(address), _) => Ok(Self::at(address, tls)),
            (None, Some(discovery)) => {
                let (address, ports) = discovery.find("node port", "--admin", |ports| ports.node.clone()).await?;
                Ok(Self { address, cluster: ports.cluster, named_by: Some(ports.server), tls })
            }
            (None, None) => Ok(Self::at(DEFAULT_ADDRESS, tls)),
        }
    }

    /// Connects to the port, and checks that the expected cluster answers. Calls end after `timeout`.
    pub(crate) async fn connect(&self, timeout: Duration) -> Result<AdminClient<Channel>> {
        let mut node = self.open(timeout).await?;
        let Some(expected_cluster) = &self.cluster else { return Ok(node) };
        let status = node.status(StatusRequest {}).await.map_err(|status| anyhow!(self.describe_error(&status)))?;
        if hex(&status.get_ref().cluster_id) != *expected_cluster {
            bail!("{} doesn't belong to the cluster in --server{}", self.address, self.next_step());
        }
        Ok(node)
    }

    /// Advice on a line of its own, for a port at which the node doesn't answer.
    fn next_step(&self) -> String {
        match &self.named_by {
            Some(server) => format!(
                "\n{server} names this address as its node port. Behind a port mapping or a firewall, pass an address \
                 that reaches the node port with --admin."
            ),
            None => "\nIs a node running there? `prefixd serve` starts one. To select another node, pass its gRPC \
                 address with --server or PREFIXD_SERVER."
                .to_owned(),
        }
    }

    async fn open(&self, timeout: Duration) -> Result<AdminClient<Channel>> {
        let tls = self.tls.config().map_err(usage)?;
        let endpoint = Endpoint::from_shared(format!("http://{}", self.address))
            .map_err(|_| anyhow!("--admin: expected host:port, got {:?}", self.address))?
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(timeout);
        let retry_until = Instant::now() + CONNECT_RETRY_LIMIT.min(timeout);
        loop {
            let connected = match &tls {
                Some(config) => {
                    let config = config.clone();
                    let config: ClientTls = Arc::new(move || config.clone());
                    let connector = tls::connector(self.address.clone(), self.tls.tls_server_name.clone(), config);
                    endpoint.connect_with_connector(connector).await
                }
                None => endpoint.connect().await,
            };
            match connected {
                Ok(channel) => return Ok(AdminClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES)),
                Err(error) if !is_refused(&error) || Instant::now() >= retry_until => {
                    let failure = CallFailure::from_connect_error(&error).describe(ServerPort::Node);
                    // An error of TLS comes from a port that answers, and names its own fix.
                    let has_answered = tls.is_some() && !is_refused(&error);
                    let next_step = if has_answered { String::new() } else { self.next_step() };
                    bail!("{} {failure}{next_step}", self.address);
                }
                Err(_) => tokio::time::sleep(CONNECT_RETRY_INTERVAL).await,
            }
        }
    }

    /// Describes a failed call, with advice where a flag may be missing.
    pub(crate) fn describe_error(&self, status: &Status) -> String {
        let failure = CallFailure::from_status(status);
        let error = format!("{} {}", self.address, failure.describe(ServerPort::Node));
        match failure {
            // A port that requires client certificates closes the connection of a client without one.
            CallFailure::Broken(_) if self.tls.tls_cert.is_none() => {
                let TlsFlags { ca, cert, key } = self.tls.flags;
                format!("{error} A node port with TLS needs --{ca}, --{cert} and --{key}")
            }
            _ => error,
        }
    }
}

impl NodeTls {
    /// Returns the TLS configuration; `None` without the flags.
    pub(crate) fn config(&self) -> Result<Option<Arc<rustls::ClientConfig>>> {
        let flags = self.flags;
        let cert = FlagFile::optional(flags.cert, self.tls_cert.as_ref());
        let identity = match (cert, FlagFile::optional(flags.key, self.tls_key.as_ref())) {
            (Some(cert), Some(key)) => Some(IdentityFiles { cert, key }),
            (None, None) => None,
            _ => bail!("--{} and --{} must be used together", flags.cert, flags.key),
        };
        let Some(ca) = FlagFile::optional(flags.ca, self.tls_ca.as_ref()) else {
            ensure!(identity.is_none() && self.tls_server_name.is_none(), "TLS needs --{}", flags.ca);
            return Ok(None);
        };
        Ok(Some(client_config_from_files(&ca, identity.as_ref())?))
    }
}

/// True if nothing listens at the address, or a firewall rejects the connection.
fn is_refused(error: &(dyn Error + 'static)) -> bool {
    let mut cause = Some(error);
    while let Some(error) = cause {
        let kind = error.downcast_ref::<io::Error>().map(io::Error::kind);
        if matches!(
            kind,
            Some(ErrorKind::ConnectionRefused | ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable)
        ) {
            return true;
        }
        cause = error.source();
    }
    false
}
