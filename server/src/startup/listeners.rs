//! Binds all ports of the node before anything else starts, and writes their addresses to a file.

use crate::config::Config;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, Write};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Connections that may wait to be accepted. The system may allow fewer.
const BACKLOG: i32 = 4_096;

/// Flags of the ports that stay open while a stopping node finishes its responses.
const OPERATOR_PORTS: [&str; 3] = ["--http-addr", "--internal-addr", "--node-addr"];

/// A port as it is configured. Its number may be 0.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Port {
    pub(super) flag: String,
    pub(super) addr: SocketAddr,
}

/// Duplicates of the listening sockets, for a successor. A port stays open while its duplicate exists.
#[derive(Clone, Default)]
pub(crate) struct Sockets(pub(super) Vec<(Port, Arc<TcpListener>)>);

impl Sockets {
    /// Drops the sockets for clients, gateways and producers.
    pub(super) fn close_client_ports(&mut self) {
        self.0.retain(|(port, _)| OPERATOR_PORTS.contains(&port.flag.as_str()));
    }

    fn take(&mut self, wanted: &Port) -> Option<Arc<TcpListener>> {
        let at = self.0.iter().position(|(port, _)| port == wanted)?;
        Some(self.0.remove(at).1)
    }
}

/// Listeners of all ports of a node.
#[derive(Debug)]
pub struct Listeners {
    /// gRPC for gateways and producers.
    pub grpc: TcpListener,
    /// Public HTTP.
    pub http: TcpListener,
    /// HTTP for the controller.
    pub internal: TcpListener,
    /// gRPC between nodes.
    pub node: TcpListener,
    /// Ports for gateways.
    pub frontends: FrontendListeners,
    /// Addresses of all ports.
    pub bound: BoundAddrs,
}

/// Listeners of the ports for gateways that are turned on.
#[derive(Debug)]
pub struct FrontendListeners {
    /// gRPC for Envoy and the Kubernetes Gateway API, each with its pool if it has one.
    pub endpoint_pickers: Vec<(Option<String>, TcpListener)>,
    /// gRPC for its health.
    pub endpoint_picker_health: Option<TcpListener>,
    /// HTTP for POST /v1/route.
    pub route: Option<TcpListener>,
    /// HTTP for clients of the engines.
    pub proxy: Option<TcpListener>,
}

/// Addresses of all ports of a node; also the format of --addr-file.
#[derive(Copy, Clone, Debug, Serialize, Deserialize)]
pub struct BoundAddrs {
    /// gRPC for gateways and producers.
    pub grpc: SocketAddr,
    /// Public HTTP.
    pub http: SocketAddr,
    /// HTTP for the controller.
    pub internal: SocketAddr,
    /// gRPC between nodes.
    pub node: SocketAddr,
    /// gRPC for Envoy and the Kubernetes Gateway API, if it is turned on. The same holds for those below.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoint_picker: Option<SocketAddr>,
    /// gRPC for its health.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoint_picker_health: Option<SocketAddr>,
    /// HTTP for POST /v1/route.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub route: Option<SocketAddr>,
    /// HTTP for clients of the engines.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proxy: Option<SocketAddr>,
}

/// An error of binding the ports or writing their addresses.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    /// An address can't be bound.
    #[error("{flag} {addr}: {error}")]
    Bind {
        /// The flag of the address.
        flag: &'static str,
        /// The address.
        addr: SocketAddr,
        /// The reason.
        error: io::Error,
    },
    /// The address file can't be written.
    #[error("--addr-file {}: {error}", path.display())]
    AddrFile {
        /// The file.
        path: PathBuf,
        /// The reason.
        error: io::Error,
    },
}

impl Listeners {
    /// Binds all ports.
    ///
    /// # Errors
    /// The first address that can't be bound; all ports are closed then.
    pub fn bind(config: &Config) -> Result<Self, ListenError> {
        Ok(Self::inherit(config, &mut Sockets::default())?.0)
    }

    /// Takes the configured ports out of `inherited`, and binds those that it lacks. Also returns duplicates of all.
    pub(super) fn inherit(config: &Config, inherited: &mut Sockets) -> Result<(Self, Sockets), ListenError> {
        let settings = &config.settings;
        let mut binder = Binder { inherited, duplicates: Sockets::default() };
        let (grpc, grpc_addr) = binder.bind("--grpc-addr", settings.grpc_addr)?;
        let (http, http_addr) = binder.bind("--http-addr", settings.http_addr)?;
        let (internal, internal_addr) = binder.bind("--internal-addr", settings.internal_addr)?;
        let (node, node_addr) = binder.bind("--node-addr", settings.node_addr)?;
        let picker = binder.bind_optional("--endpoint-picker-addr", settings.endpoint_picker_addr)?;
        let health = binder.bind_optional("--endpoint-picker-health-addr", settings.endpoint_picker_health_addr)?;
        let route = binder.bind_optional("--route-addr", settings.route_addr)?;
        let proxy = binder.bind_optional("--proxy-addr", settings.proxy_addr)?;
        let bound = BoundAddrs {
            grpc: grpc_addr,
            http: http_addr,
            internal: internal_addr,
            node: node_addr,
            endpoint_picker: picker.1,
            endpoint_picker_health: health.1,
            route: route.1,
            proxy: proxy.1,
        };
        let mut endpoint_pickers: Vec<_> = picker.0.into_iter().map(|listener| (None, listener)).collect();
        for (pool, addr) in &settings.pool_picker_addrs {
            endpoint_pickers.push((Some(pool.clone()), binder.bind("--pool-picker-addrs", *addr)?.0));
        }
        let frontends =
            FrontendListeners { endpoint_pickers, endpoint_picker_health: health.0, route: route.0, proxy: proxy.0 };
        Ok((Self { grpc, http, internal, node, frontends, bound }, binder.duplicates))
    }

    /// The addresses of all ports.
    pub(super) fn addresses(&self) -> Vec<SocketAddr> {
        let FrontendListeners { endpoint_pickers, endpoint_picker_health, route, proxy } = &self.frontends;
        let mut all = vec![&self.grpc, &self.http, &self.internal, &self.node];
        all.extend(endpoint_pickers.iter().map(|(_, listener)| listener));
        all.extend([endpoint_picker_health, route, proxy].into_iter().flatten());
        all.into_iter().filter_map(|listener| listener.local_addr().ok()).collect()
    }
}

struct Binder<'a> {
    inherited: &'a mut Sockets,
    duplicates: Sockets,
}

impl Binder<'_> {
    fn bind_optional(
        &mut self,
        flag: &'static str,
        addr: Option<SocketAddr>,
    ) -> Result<(Option<TcpListener>, Option<SocketAddr>), ListenError> {
        Ok(addr.map(|addr| self.bind(flag, addr)).transpose()?.unzip())
    }

    fn bind(&mut self, flag: &'static str, addr: SocketAddr) -> Result<(TcpListener, SocketAddr), ListenError> {
        self.listen(Port { flag: flag.to_owned(), addr }).map_err(|error| ListenError::Bind { flag, addr, error })
    }

    fn listen(&mut self, port: Port) -> io::Result<(TcpListener, SocketAddr)> {
        let socket = match self.inherited.take(&port) {
            Some(socket) => socket,
            None => Arc::new(TcpListener::bind(port.addr)?),
        };
        let listener = socket.try_clone()?;
        self.duplicates.0.push((port, socket));
        // The default of 128 is too short for a burst of new clients.
        socket2::SockRef::from(&listener).listen(BACKLOG)?;
        listener.set_nonblocking(true)?;
        let addr = listener.local_addr()?;
        Ok((listener, addr))
    }
}

impl BoundAddrs {
    /// Writes the addresses to a file as JSON. The file appears only when it is complete.
    ///
    /// # Errors
    /// A file that can't be written.
    pub fn write_to(&self, path: &Path) -> Result<(), ListenError> {
        let write = || {
            let mut name = path.file_name().unwrap_or_default().to_owned();
            name.push(format!(".{}.tmp", std::process::id()));
            let temporary = path.with_file_name(name);
            let mut file = File::create(&temporary)?;
            file.write_all(&serde_json::to_vec(self)?)?;
            file.write_all(b"\n")?;
            std::fs::rename(&temporary, path)
        };
        write().map_err(|error| ListenError::AddrFile { path: path.into(), error })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ServeArgs;

    fn config(flags: &[(&str, String)]) -> Config {
        let mut args = ServeArgs::default();
        for key in ["grpc_addr", "http_addr", "internal_addr", "node_addr"] {
            args.overrides.flags.insert(key.into(), "127.0.0.1:0".into());
        }
        for (key, text) in flags {
            args.overrides.flags.insert((*key).into(), text.clone());
        }
        Config::resolve(&args, None).unwrap()
    }

    #[test]
    fn error_names_the_flag_of_a_port_in_use() {
        let in_use = TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = in_use.local_addr().unwrap().to_string();
        let error = Listeners::bind(&config(&[("http_addr", addr.clone())])).unwrap_err().to_string();
        assert!(error.starts_with(&format!("--http-addr {addr}: ")), "{error}");
    }

    #[test]
    fn writes_the_bound_addresses() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("addrs.json");
        let listeners = Listeners::bind(&config(&[])).unwrap();
        listeners.bound.write_to(&path).unwrap();
        let read: serde_json::Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
        for (key, listener) in [
            ("grpc", &listeners.grpc),
            ("http", &listeners.http),
            ("internal", &listeners.internal),
            ("node", &listeners.node),
        ] {
            let addr = listener.local_addr().unwrap().to_string();
            assert_eq!(read.get(key).and_then(|v| v.as_str()), Some(addr.as_str()), "{key}");
        }
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "the temporary file is gone");
        let error = listeners.bound.write_to(Path::new("/nonexistent/addrs.json")).unwrap_err().to_string();
        assert!(error.starts_with("--addr-file /nonexistent/addrs.json: "), "{error}");
    }
}
