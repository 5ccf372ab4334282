//! Listening sockets that two processes share during an upgrade. Each process accepts only during its
//! [`AcceptPeriod`], and connections wait in the socket's backlog in between.

use std::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// A listening socket, and the time during which this process accepts its connections.
#[derive(Debug)]
pub struct Listener {
    pub(crate) socket: TcpListener,
    pub(crate) period: AcceptPeriod,
}

/// Accepts from now on, until the server of the port ends.
impl From<TcpListener> for Listener {
    fn from(socket: TcpListener) -> Self {
        AcceptPeriod::begun().listener(socket)
    }
}

/// The time during which a process accepts connections. Clones share it. A default period waits for [`Self::begin`].
#[derive(Clone, Debug, Default)]
pub struct AcceptPeriod {
    /// Cancelled when the period begins.
    begun: CancellationToken,
    /// Cancelled when a new process takes over the sockets.
    handed_over: CancellationToken,
    /// Cancelled when the port closes without a handover.
    closed: CancellationToken,
}

impl AcceptPeriod {
    /// Returns a period that has already begun.
    pub fn begun() -> Self {
        let period = Self::default();
        period.begin();
        period
    }

    /// Begins to accept.
    pub fn begin(&self) {
        self.begun.cancel();
    }

    pub(crate) async fn wait_until_begun(&self) {
        self.begun.cancelled().await;
    }

    /// Leaves all further connections to a successor. The servers end when the accepted connections have ended.
    pub fn hand_over(&self) {
        self.handed_over.cancel();
    }

    /// Returns a token that is cancelled when the sockets are handed over.
    pub(crate) fn handover_token(&self) -> CancellationToken {
        self.handed_over.clone()
    }

    /// Returns the same period, except that it also ends when `closed` is cancelled. This replaces the token of an
    /// earlier call.
    pub fn until(&self, closed: &CancellationToken) -> Self {
        Self { closed: closed.clone(), ..self.clone() }
    }

    /// Returns a listener that accepts during this period.
    pub fn listener(&self, socket: TcpListener) -> Listener {
        Listener { socket, period: self.clone() }
    }

    /// Resolves when the sockets are handed over or closed.
    pub(crate) async fn ended(&self) {
        self.closed.run_until_cancelled(self.handed_over.cancelled()).await;
    }
}
