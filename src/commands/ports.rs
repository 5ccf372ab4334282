//! Finds the other ports of a node from its answer on the gRPC port.

use crate::error::usage;
use anyhow::{Result, anyhow};
use clap::{Args, Command, FromArgMatches};
use prefixd_client::flags::Target;
use prefixd_net::BaseUrl;
use prefixd_proto::inferencecache::GetCacheStateRequest;
use prefixd_server::grpc::ADDRESSES_HEADER;
use prefixd_server::startup::listeners::BoundAddrs;
use std::net::SocketAddr;
use tonic::metadata::MetadataMap;

/// Ports of a node as `host:port`. `None` if one is off, or only open to programs on the node's own machine.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Ports {
    pub(super) http: Option<String>,
    pub(super) internal: Option<String>,
    pub(super) node: Option<String>,
    pub(super) picker: Option<String>,
    pub(super) route: Option<String>,
    pub(super) proxy: Option<String>,
}

impl Ports {
    /// Asks a gRPC port for another port, which `flag` names directly. The tenant and the credentials come from the
    /// environment, since the command's own flags are for the other port.
    pub(super) async fn find(server: &str, flag: &str, port: fn(Self) -> Option<String>) -> Result<String> {
        let matches = Target::augment_args(Command::new("")).try_get_matches_from(["", "--server", server])?;
        let client = Target::from_arg_matches(&matches)?.client().map_err(usage)?;
        let tenant_id = std::env::var("PREFIXD_TENANT").unwrap_or_else(|_| "default".to_owned());
        let answer = client.cache_state(GetCacheStateRequest { tenant_id, model_id: String::new() }).await;
        let answer = answer.map_err(|error| {
            anyhow!(
                "{error}\n--server is the address of --grpc-addr. If that port needs a token or TLS, set \
                 PREFIXD_CLIENT_TOKEN_FILE and PREFIXD_CLIENT_TLS_CA, or use {flag}."
            )
        })?;
        let found = Self::of_answer(&answer.endpoint, &answer.headers).and_then(port);
        found
            .ok_or_else(|| anyhow!("{server} accepts this command only from its own host: run it there, or use {flag}"))
    }

    /// Reads the headers of a node's answer to GetCacheState.
    pub(super) fn of_answer(server: &str, headers: &MetadataMap) -> Option<Self> {
        Self::new(server, headers.get(ADDRESSES_HEADER)?.to_str().ok()?)
    }

    /// `server` is the address at which the node has answered, and `header` its [`BoundAddrs`] in JSON.
    fn new(server: &str, header: &str) -> Option<Self> {
        let (server, bound): (BaseUrl, BoundAddrs) = (server.parse().ok()?, serde_json::from_str(header).ok()?);
        let address = |at: SocketAddr| match at.ip() {
            // The name that was given is the one in the certificates.
            ip if ip.is_unspecified() || ip == bound.grpc.ip() => Some(format!("{}:{}", server.host(), at.port())),
            ip if ip.is_loopback() && !server.is_loopback() => None,
            _ => Some(at.to_string()),
        };
        let of_router = |name: &str| address(*bound.extension.get(name)?);
        Some(Self {
            http: address(bound.http),
            internal: address(bound.internal),
            node: address(bound.node),
            picker: of_router("endpoint_picker"),
            route: of_router("route"),
            proxy: of_router("proxy"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_on_all_addresses_get_the_host_of_the_server() {
        let header = r#"{"grpc": "0.0.0.0:1", "http": "[::]:2", "internal": "0.0.0.0:3", "node": "127.0.0.1:4", "proxy": "10.0.0.7:5"}"#;
        let remote = Ports {
            http: Some("n0:2".into()),
            internal: Some("n0:3".into()),
            proxy: Some("10.0.0.7:5".into()),
            ..Ports::default()
        };
        assert_eq!(Ports::new("https://n0:1", header), Some(remote));
        assert_eq!(Ports::new("localhost:1", header).unwrap().node.as_deref(), Some("127.0.0.1:4"));
    }
}
