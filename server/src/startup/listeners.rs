//! Binds or inherits all ports of the node before anything else starts, and writes their addresses to a file.
//! The *extension*, an optional service such as the router, may have ports of its own.

use crate::config::Config;
use crate::config::settings::PortSetting;
use crate::config::table::flag_of;
use anyhow::Context;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;

/// Connections that may wait to be accepted. The system may allow fewer.
const BACKLOG: i32 = 4_096;

/// Flags of the ports that stay open while a stopping node finishes its responses.
const NON_CLIENT_PORTS: [&str; 3] = ["--http-addr", "--internal-addr", "--node-addr"];

/// A port as configured, so its number may be 0. In an upgrade, it identifies a socket to the new process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Port {
    pub(super) flag: String,
    pub(super) addr: SocketAddr,
}

/// Duplicates of the listening sockets, which an upgrade passes to the new process. A port stays open while its
/// duplicate exists.
#[derive(Clone, Default)]
pub(crate) struct Sockets(Vec<Duplicate>);

#[derive(Clone)]
struct Duplicate {
    port: Port,
    socket: Arc<TcpListener>,
}

impl Sockets {
    /// Pairs each port with the socket that another process has passed for it. The lists must be equally long.
    pub(super) fn from_fds(ports: Vec<Port>, fds: Vec<OwnedFd>) -> Self {
        let sockets = fds.into_iter().map(|fd| Arc::new(TcpListener::from(fd)));
        Self(ports.into_iter().zip(sockets).map(|(port, socket)| Duplicate { port, socket }).collect())
    }

    pub(super) fn ports(&self) -> impl Iterator<Item = &Port> {
        self.0.iter().map(|duplicate| &duplicate.port)
    }

    /// Returns the file descriptors, in the order of [`Self::ports`].
    pub(super) fn fds(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.0.iter().map(|duplicate| duplicate.socket.as_fd())
    }

    /// Drops the sockets for clients, gateways and producers.
    pub(super) fn close_client_ports(&mut self) {
        self.0.retain(|duplicate| NON_CLIENT_PORTS.contains(&duplicate.port.flag.as_str()));
    }

    fn take(&mut self, wanted: &Port) -> Option<Arc<TcpListener>> {
        let at = self.0.iter().position(|duplicate| duplicate.port == *wanted)?;
        Some(self.0.remove(at).socket)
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
    /// The ports of the extension.
    pub extension: Vec<ExtensionListener>,
    /// Addresses of all ports.
    pub bound: BoundAddrs,
}

/// A bound port of the extension.
#[derive(Debug)]
pub struct ExtensionListener {
    /// Key of the port's setting, such as `proxy_addr`.
    pub key: &'static str,
    /// The listening socket.
    pub listener: TcpListener,
}

/// Addresses of all ports of a node; also the format of --addr-file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BoundAddrs {
    /// gRPC for gateways and producers.
    pub grpc: SocketAddr,
    /// Public HTTP.
    pub http: SocketAddr,
    /// HTTP for the controller.
    pub internal: SocketAddr,
    /// gRPC between nodes.
    pub node: SocketAddr,
    /// The ports of the extension, by the key of their setting without `_addr`. Settings with several ports lack
    /// that suffix, and are omitted.
    #[serde(flatten)]
    pub extension: BTreeMap<String, SocketAddr>,
}

impl Listeners {
    /// Binds all ports.
    ///
    /// # Errors
    /// The first address that can't be bound; all ports are closed then.
    pub fn bind(config: &Config) -> anyhow::Result<Self> {
        let (listeners, _duplicates) = Self::bind_with_duplicates(config)?;
        Ok(listeners)
    }

    /// Like [`Self::bind`], but also returns the duplicates that an upgrade needs.
    pub(super) fn bind_with_duplicates(config: &Config) -> anyhow::Result<(Self, Sockets)> {
        Self::inherit(config, &mut Sockets::default())
    }

    /// Takes the configured ports out of `inherited`, and binds the missing ones. Returns the listeners and their
    /// duplicates.
    pub(super) fn inherit(config: &Config, inherited: &mut Sockets) -> anyhow::Result<(Self, Sockets)> {
        let settings = &config.settings;
        let mut binder = Binder { inherited, duplicates: Sockets::default() };
        let grpc = binder.listen("grpc_addr", settings.grpc_addr)?;
        let http = binder.listen("http_addr", settings.http_addr)?;
        let internal = binder.listen("internal_addr", settings.internal_addr)?;
        let node = binder.listen("node_addr", settings.node_addr)?;
        let mut bound = BoundAddrs {
            grpc: grpc.local_addr()?,
            http: http.local_addr()?,
            internal: internal.local_addr()?,
            node: node.local_addr()?,
            extension: BTreeMap::new(),
        };
        let mut extension = Vec::new();
        for PortSetting { key, addr } in config.extension.iter().flat_map(|extension| &extension.ports) {
            let listener = binder.listen(key, *addr)?;
            if let Some(name) = key.strip_suffix("_addr") {
                bound.extension.insert(name.to_owned(), listener.local_addr()?);
            }
            extension.push(ExtensionListener { key, listener });
        }
        Ok((Self { grpc, http, internal, node, extension, bound }, binder.duplicates))
    }

    /// Returns the addresses of all ports, including those that [`BoundAddrs`] omits.
    pub(super) fn addresses(&self) -> io::Result<Vec<SocketAddr>> {
        let mut all = vec![&self.grpc, &self.http, &self.internal, &self.node];
        all.extend(self.extension.iter().map(|port| &port.listener));
        all.into_iter().map(TcpListener::local_addr).collect()
    }
}

/// Inherits or binds one port after another, and keeps a duplicate of each.
struct Binder<'a> {
    inherited: &'a mut Sockets,
    duplicates: Sockets,
}

impl Binder<'_> {
    /// Returns the listener for the setting with this key. An error names the flag.
    fn listen(&mut self, key: &str, addr: SocketAddr) -> anyhow::Result<TcpListener> {
        let flag = format!("--{}", flag_of(key));
        self.inherit_or_bind(Port { flag: flag.clone(), addr }).with_context(|| format!("{flag} {addr}"))
    }

    fn inherit_or_bind(&mut self, port: Port) -> io::Result<TcpListener> {
        let socket = match self.inherited.take(&port) {
            Some(socket) => socket,
            None => Arc::new(TcpListener::bind(port.addr)?),
        };
        let listener = socket.try_clone()?;
        self.duplicates.0.push(Duplicate { port, socket });
        // Listening again only changes the backlog. The default of 128 is too short for a burst of new clients.
        socket2::SockRef::from(&listener).listen(BACKLOG)?;
        listener.set_nonblocking(true)?;
        Ok(listener)
    }
}

impl BoundAddrs {
    /// Writes the addresses to a file as JSON. The file appears only when it is complete.
    ///
    /// # Errors
    /// A file that can't be written.
    pub fn write_to(&self, path: &Path) -> anyhow::Result<()> {
        self.write_and_rename(path).with_context(|| format!("--addr-file {}", path.display()))
    }

    fn write_and_rename(&self, path: &Path) -> io::Result<()> {
        let mut name = path.file_name().unwrap_or_default().to_owned();
        name.push(format!(".{}.tmp", std::process::id()));
        let temporary = path.with_file_name(name);
        let mut file = File::create(&temporary)?;
        // The addresses are no secret, and the scripts of other users read them.
        file.set_permissions(std::fs::Permissions::from_mode(0o644))?;
        file.write_all(&serde_json::to_vec(self)?)?;
        file.write_all(b"\n")?;
        std::fs::rename(&temporary, path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ServeArgs;
    use prefixd_net::error_chain;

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
        let error = Listeners::bind(&config(&[("http_addr", addr.clone())])).unwrap_err();
        assert!(error_chain(&*error).starts_with(&format!("--http-addr {addr}: ")), "{error}");
    }

    #[test]
    fn two_nodes_share_no_port() {
        let first = Listeners::bind(&config(&[])).unwrap();
        let BoundAddrs { grpc, http, internal, node, .. } = first.bound;
        for (key, addr) in [("grpc_addr", grpc), ("http_addr", http), ("internal_addr", internal), ("node_addr", node)]
        {
            assert!(Listeners::bind(&config(&[(key, addr.to_string())])).is_err(), "{key}");
        }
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
        let error = listeners.bound.write_to(Path::new("/nonexistent/addrs.json")).unwrap_err();
        assert!(error_chain(&*error).starts_with("--addr-file /nonexistent/addrs.json: "), "{error}");
    }
}
