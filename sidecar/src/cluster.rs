//! Client of the cluster. It reads the files of its flags again after a failure, because tokens and certificates expire.

use parking_lot::Mutex;
use prefixd_client::flags::Target;
use prefixd_client::{Client, ClientConfig};
use std::sync::Arc;
use std::time::Duration;

/// Timeout of a call to the cluster. All calls are repeated, and an early error shows a wrong address soon.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of a call to one node, which is not repeated.
const NODE_TIMEOUT: Duration = Duration::from_secs(1);

/// Client that all replicas share.
#[derive(Clone)]
pub struct Cluster {
    target: Arc<Target>,
    clients: Arc<Mutex<Clients>>,
}

struct Clients {
    /// Calls any node.
    cluster: Client,
    /// Each calls only one.
    nodes: Vec<Client>,
}

impl Clients {
    fn new(target: &Target) -> Result<Self, String> {
        let config = target.config()?;
        let node = |endpoint: &String| {
            let endpoints = vec![endpoint.clone()];
            Client::new(ClientConfig { endpoints, attempts_max: 1, write_deadline: NODE_TIMEOUT, ..config.clone() })
                .ok()
        };
        Ok(Self { cluster: target.client()?, nodes: config.endpoints.iter().filter_map(node).collect() })
    }
}

impl Cluster {
    /// Creates a client without connecting.
    ///
    /// # Errors
    /// An invalid address, and files that can't be read or parsed.
    pub fn new(target: Target) -> Result<Self, String> {
        let target = target.with_default_timeout(CALL_TIMEOUT);
        let clients = Arc::new(Mutex::new(Clients::new(&target)?));
        Ok(Self { target: Arc::new(target), clients })
    }

    /// Returns the current client.
    pub fn client(&self) -> Client {
        self.clients.lock().cluster.clone()
    }

    /// Returns a client for each address.
    pub(crate) fn nodes(&self) -> Vec<Client> {
        self.clients.lock().nodes.clone()
    }

    /// Creates a new client with the current files. The old one stays if they are invalid.
    pub fn reload(&self) {
        match Clients::new(&self.target) {
            Ok(clients) => *self.clients.lock() = clients,
            Err(error) => {
                tracing::error!(error, "can't read the files for the connection to the cluster: using the earlier ones")
            }
        }
    }
}
