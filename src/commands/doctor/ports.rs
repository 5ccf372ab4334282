//! Finds the other ports of a node from its answer on the gRPC port.

use prefixd_net::BaseUrl;
use prefixd_server::startup::listeners::BoundAddrs;
use std::net::SocketAddr;

/// Ports of a node as `host:port`. `None` if one is off, or only open to programs on the node's own machine.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Ports {
    pub(super) http: Option<String>,
    pub(super) node: Option<String>,
    pub(super) picker: Option<String>,
    pub(super) route: Option<String>,
    pub(super) proxy: Option<String>,
}

impl Ports {
    /// `server` is the address at which the node has answered, and `header` its [`BoundAddrs`] in JSON.
    pub(super) fn new(server: &str, header: &str) -> Option<Self> {
        let (server, bound): (BaseUrl, BoundAddrs) = (server.parse().ok()?, serde_json::from_str(header).ok()?);
        let address = |at: SocketAddr| match at.ip() {
            // The name that was given is the one in the certificates.
            ip if ip.is_unspecified() || ip == bound.grpc.ip() => Some(format!("{}:{}", server.host(), at.port())),
            ip if ip.is_loopback() && !server.is_loopback() => None,
            _ => Some(at.to_string()),
        };
        Some(Self {
            http: address(bound.http),
            node: address(bound.node),
            picker: bound.endpoint_picker.and_then(address),
            route: bound.route.and_then(address),
            proxy: bound.proxy.and_then(address),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_on_all_addresses_get_the_host_of_the_server() {
        let header = r#"{"grpc": "0.0.0.0:1", "http": "[::]:2", "internal": "0.0.0.0:3", "node": "127.0.0.1:4", "proxy": "10.0.0.7:5"}"#;
        let remote = Ports { http: Some("n0:2".into()), proxy: Some("10.0.0.7:5".into()), ..Ports::default() };
        assert_eq!(Ports::new("https://n0:1", header), Some(remote));
        assert_eq!(Ports::new("localhost:1", header).unwrap().node.as_deref(), Some("127.0.0.1:4"));
    }
}
