//! Finds the other ports of a node from its answer on the gRPC port.

use crate::error::{UsageError, usage};
use anyhow::{Result, anyhow, bail};
use clap::{Args, Command, FromArgMatches};
use prefixd_client::flags::{Servers, Target};
use prefixd_client::{Client, ClientConfig, ClientResponse, Error};
use prefixd_net::{BaseUrl, error_chain, is_local};
use prefixd_proto::call_failure::{ServerPort, describe_error};
use prefixd_proto::inferencecache::{GetCacheStateRequest, GetCacheStateResponse};
use prefixd_server::grpc::{ADDRESSES_HEADER, CLUSTER_HEADER};
use prefixd_server::startup::listeners::BoundAddrs;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;

/// Attempts of a call to one node, in case that a connection breaks.
const ATTEMPTS: u32 = 2;

/// Ports of a node as `host:port`. A port is `None` if it is off, is only open to programs on the node's own machine,
/// or can't be located behind a port mapping.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Ports {
    /// The gRPC address at which the node has answered.
    pub(crate) server: String,
    /// Id of the node's cluster in hexadecimal; `None` if it belongs to no cluster yet.
    pub(crate) cluster: Option<String>,
    /// True if the node listens at another port than the one in `server`, as behind a port-forward.
    pub(crate) is_mapped: bool,
    /// True if the node has a port of the router, whether or not this machine can reach it.
    pub(crate) has_frontend: bool,
    pub(crate) http: Option<String>,
    pub(crate) internal: Option<String>,
    pub(crate) node: Option<String>,
    pub(crate) picker: Option<String>,
    pub(crate) route: Option<String>,
    pub(crate) proxy: Option<String>,
}

/// Asks the nodes in `--server` for their other ports.
pub(crate) struct Discovery {
    /// The ways to connect to the gRPC ports, in the order in which they are tried. All have the same addresses.
    configs: Vec<ClientConfig>,
}

impl Discovery {
    /// Removes the token, which an attempt without TLS would expose. A node names its ports even if it rejects the call.
    fn new(mut configs: Vec<ClientConfig>) -> Self {
        for config in &mut configs {
            config.authorization = None;
        }
        Self { configs }
    }

    /// For a command whose flags describe the gRPC port. Returns `None` if the user has named no cluster.
    pub(crate) fn with_target(target: &Target) -> Result<Option<Self>> {
        if !target.is_given() {
            return Ok(None);
        }
        Ok(Some(Self::new(vec![target.config().map_err(usage)?])))
    }

    /// For a command whose flags describe another port. The TLS files of the gRPC port come from the environment. If
    /// there are none, `other_tls` is tried after a plain connection, because a node's ports often share a CA. Returns
    /// `None` if the user has named no cluster.
    pub(crate) fn with_servers(
        servers: &Servers,
        other_tls: Option<Arc<rustls::ClientConfig>>,
    ) -> Result<Option<Self>> {
        let Some(addresses) = servers.given() else { return Ok(None) };
        let line = [String::new(), format!("--server={}", addresses.join(","))];
        let matches = Target::augment_args(Command::new("")).try_get_matches_from(line).map_err(usage)?;
        let config = Target::from_arg_matches(&matches)?.config().map_err(usage)?;
        let mut configs = vec![config.clone()];
        if config.tls.is_none() && other_tls.is_some() {
            configs.push(ClientConfig { tls: other_tls, ..config });
        }
        Ok(Some(Self::new(configs)))
    }

    /// For a command whose CA may be meant for any of the ports. Tries a plain connection first, and `tls` last.
    pub(crate) fn with_optional_tls(mut self, tls: Option<Arc<rustls::ClientConfig>>) -> Self {
        let from_environment = self.configs[0].clone();
        if from_environment.tls.is_some() {
            self.configs.insert(0, ClientConfig { tls: None, ..from_environment.clone() });
        }
        if tls.is_some() {
            self.configs.push(ClientConfig { tls, ..from_environment });
        }
        self
    }

    /// Returns the address of a port, and all ports, of the first node that answers. `name` is the port's name in
    /// errors, and `flag` the flag that gives its address directly.
    pub(crate) async fn find(
        &self,
        name: &str,
        flag: &str,
        port: fn(&Ports) -> Option<String>,
    ) -> Result<(String, Ports)> {
        let mut problems = Vec::new();
        for server in self.configs.iter().take(1).flat_map(|config| &config.endpoints) {
            let ports = match self.ask(server).await {
                Ok(ports) => ports,
                Err(error) if error.is::<UsageError>() => return Err(error),
                Err(error) => {
                    problems.push(error_chain(&*error));
                    continue;
                }
            };
            if let Some(address) = port(&ports) {
                return Ok((address, ports));
            }
            if ports.is_mapped {
                bail!(
                    "{server} is forwarded to another port: forward the {name} too, and pass its address with {flag}"
                );
            }
            bail!("the {name} of {server} accepts only its own host: run the command there, or use {flag}");
        }
        bail!(
            "{}\n--server and PREFIXD_SERVER take the gRPC address of a running node (--grpc-addr). If that port uses \
             TLS, set PREFIXD_CLIENT_TLS_CA to the file of its CA.",
            problems.join("\n")
        )
    }

    /// Asks one node, with each configuration in turn. If all fail, a failed call is reported rather than an address
    /// that is invalid for a configuration.
    async fn ask(&self, server: &str) -> Result<Ports> {
        let mut invalid_address = None;
        let mut failure = None;
        for config in &self.configs {
            let client = match single_client(config, server) {
                Ok(client) => client,
                Err(error) => {
                    invalid_address = Some(usage(anyhow!(error).context("--server")));
                    continue;
                }
            };
            let answer = client.cache_state(GetCacheStateRequest::default()).await;
            if let Some(ports) = Ports::of_answer(server, &answer) {
                return Ok(ports);
            }
            failure = Some(match answer.as_ref().err().and_then(Error::status) {
                Some(status) => anyhow!("{server} {}", describe_error(status, ServerPort::Grpc)),
                None => anyhow!("{server} doesn't name its other ports, so it isn't a node of prefixd"),
            });
        }
        Err(failure.or(invalid_address).expect("a discovery has at least one configuration"))
    }
}

/// Creates a client that calls only one node, and gives up soon. Its few attempts might all go to addresses of a name
/// at which the node doesn't listen, so the name is not expanded.
pub(crate) fn single_client(config: &ClientConfig, server: &str) -> Result<Client, Error> {
    Client::new(ClientConfig {
        endpoints: vec![server.to_owned()],
        expands_names: false,
        attempts_max: ATTEMPTS,
        ..config.clone()
    })
}

impl Ports {
    /// Reads the headers of a node's answer to GetCacheState. A refusal of the token has them too.
    pub(crate) fn of_answer(
        server: &str,
        answer: &Result<ClientResponse<GetCacheStateResponse>, Error>,
    ) -> Option<Self> {
        let headers = match answer {
            Ok(response) => &response.headers,
            Err(error) => error.status()?.metadata(),
        };
        let cluster = headers.get(CLUSTER_HEADER).and_then(|value| value.to_str().ok()).filter(|id| !id.is_empty());
        let ports = Self::new(server, headers.get(ADDRESSES_HEADER)?.to_str().ok()?)?;
        Some(ports.with_cluster(cluster))
    }

    /// Sets the cluster id. Behind a port mapping, the node port may lead to another cluster, so it is dropped unless
    /// there is an id to verify.
    fn with_cluster(mut self, cluster: Option<&str>) -> Self {
        if self.is_mapped && cluster.is_none() {
            self.node = None;
        }
        Self { cluster: cluster.map(str::to_owned), ..self }
    }

    /// `server` is the address at which the node has answered, and `header` its [`BoundAddrs`] in JSON.
    fn new(server: &str, header: &str) -> Option<Self> {
        let url: BaseUrl = server.parse().ok()?;
        let bound: BoundAddrs = serde_json::from_str(header).ok()?;
        let address = |at: SocketAddr| match at.ip() {
            // Keep the user's host name, because the certificates are issued for it.
            ip if ip.is_unspecified() || ip == bound.grpc.ip() => Some(format!("{}:{}", url.host(), at.port())),
            ip if ip.is_loopback() && !url.is_loopback() && !is_this_machine(&url) => None,
            _ => Some(at.to_string()),
        };
        let ports = Self {
            server: server.to_owned(),
            is_mapped: url.port() != bound.grpc.port(),
            has_frontend: !bound.extension.is_empty(),
            node: address(bound.node),
            ..Self::default()
        };
        // Behind a mapping, the other port numbers may belong to another node. Only a node port names its cluster.
        if ports.is_mapped {
            return Some(ports);
        }
        let of_router = |name: &str| address(*bound.extension.get(name)?);
        Some(Self {
            http: address(bound.http),
            internal: address(bound.internal),
            picker: of_router("endpoint_picker"),
            route: of_router("route"),
            proxy: of_router("proxy"),
            ..ports
        })
    }
}

/// True if all addresses of a URL's host belong to this machine. Blocks while it resolves a name.
fn is_this_machine(url: &BaseUrl) -> bool {
    let addresses = format!("{}:{}", url.host(), url.port()).to_socket_addrs();
    addresses.is_ok_and(|mut addresses| addresses.all(|address| is_local(address.ip())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_on_all_addresses_get_the_host_of_the_server() {
        let header = r#"{"grpc": "0.0.0.0:1", "http": "[::]:2", "internal": "0.0.0.0:3", "node": "127.0.0.1:4", "proxy": "10.0.0.7:5"}"#;
        let remote = Ports {
            server: "https://n0:1".into(),
            has_frontend: true,
            http: Some("n0:2".into()),
            internal: Some("n0:3".into()),
            proxy: Some("10.0.0.7:5".into()),
            ..Ports::default()
        };
        assert_eq!(Ports::new("https://n0:1", header), Some(remote));
        assert_eq!(Ports::new("localhost:1", header).unwrap().node.as_deref(), Some("127.0.0.1:4"));
    }

    #[test]
    fn a_mapped_node_port_needs_a_cluster_id() {
        let header = r#"{"grpc": "0.0.0.0:1", "http": "0.0.0.0:2", "internal": "0.0.0.0:3", "node": "0.0.0.0:4"}"#;
        let node_port =
            |server: &str, cluster: Option<&str>| Ports::new(server, header).unwrap().with_cluster(cluster).node;
        assert_eq!(node_port("localhost:1", None).as_deref(), Some("localhost:4"));
        assert_eq!(node_port("localhost:7", Some("0a")).as_deref(), Some("localhost:4"));
        assert_eq!(node_port("localhost:7", None), None);
    }
}
