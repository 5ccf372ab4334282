//! Client of the cluster. It reads the files of its flags again after a failure, because tokens and certificates expire.

use parking_lot::Mutex;
use prefixd_client::Client;
use prefixd_client::flags::Target;
use std::sync::Arc;
use std::time::Duration;

/// Timeout of a call to the cluster. All calls are repeated, and an early error shows a wrong address soon.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Client that all replicas share.
#[derive(Clone)]
pub struct Cluster {
    target: Arc<Target>,
    client: Arc<Mutex<Client>>,
}

impl Cluster {
    /// Creates a client without connecting.
    ///
    /// # Errors
    /// An invalid address, and files that can't be read or parsed.
    pub fn new(target: Target) -> Result<Self, String> {
        let target = target.with_default_timeout(CALL_TIMEOUT);
        let client = Arc::new(Mutex::new(target.client()?));
        Ok(Self { target: Arc::new(target), client })
    }

    /// Returns the current client.
    pub fn client(&self) -> Client {
        self.client.lock().clone()
    }

    /// Creates a new client with the current files. The old one stays if they are invalid.
    pub fn reload(&self) {
        match self.target.client() {
            Ok(client) => *self.client.lock() = client,
            Err(error) => {
                tracing::error!(error, "can't read the files for the connection to the cluster: using the earlier ones")
            }
        }
    }
}
