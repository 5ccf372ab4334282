//! The new process's side of a [handover](super): takes the ports and the data directory from the running process, its
//! *predecessor*.

use crate::config::Config;
use crate::startup::handover::channel::{self, Channel, HandoverError, Message, Offer};
use crate::startup::listeners::{Listeners, Port, Sockets};
use anyhow::{Context, anyhow, bail};
use prefixd_net::links::Frames;
use procfs::process::Process;
use std::time::Duration;
use tokio_seqpacket::UnixSeqpacket;

/// Time limit for getting the data directory. The predecessor may have to finish a snapshot first.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(90);
/// Time for a predecessor that is exiting to close its remaining files.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Interval at which [`ProcessExit`] checks its process.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A process that has released the data directory, and serves until this one does.
pub(crate) struct Predecessor {
    channel: Channel,
    /// True if the node was ready before the handover.
    pub(crate) was_ready: bool,
    /// The models that it serves.
    pub(crate) models: Vec<String>,
}

/// A handle for waiting until another process has exited.
pub(crate) struct ProcessExit(Process);

impl ProcessExit {
    pub(crate) async fn wait(self) {
        while self.0.is_alive() {
            tokio::time::sleep(EXIT_POLL_INTERVAL).await;
        }
    }
}

impl Predecessor {
    /// Returns a handle that outlives the channel; `None` if the predecessor isn't visible in /proc.
    pub(crate) fn watch_exit(&self) -> Option<ProcessExit> {
        Process::new(self.channel.pid?).ok().map(ProcessExit)
    }

    /// Waits until the predecessor closes the channel. No further message is expected, so any is discarded.
    pub(crate) async fn disconnected(&self) {
        while self.channel.receive().await.is_ok() {}
    }

    /// Tells the predecessor to stop accepting connections.
    pub(crate) async fn announce_serving(self) {
        // A predecessor that has exited needs no message.
        _ = self.channel.send(&Message::Serving, &[]).await;
        tracing::info!(predecessor = self.channel.pid, "took over the node");
    }
}

/// The ports of a starting process, and what else it has received from a predecessor.
pub(crate) struct StartResources {
    pub(crate) listeners: Listeners,
    /// Duplicates of the listeners, for the next successor.
    pub(crate) sockets: Sockets,
    /// The process that passed the ports, if there is one.
    pub(crate) predecessor: Option<Predecessor>,
    /// The live state of `predecessor` and all its later updates.
    pub(crate) live_state: Option<Frames>,
}

/// Takes the ports and the data directory from the process that has them. Without such a process, binds the ports.
pub(crate) async fn take_over_or_bind(config: &Config) -> anyhow::Result<StartResources> {
    match tokio::time::timeout(TAKEOVER_TIMEOUT, retry_take_over_or_bind(config)).await {
        Ok(result) => result,
        Err(_elapsed) => Err(anyhow!("no answer within {TAKEOVER_TIMEOUT:?}").context(in_use_message(config))),
    }
}

/// Retries whenever the predecessor disconnects, which it does when it exits. Binds the ports once it has gone.
async fn retry_take_over_or_bind(config: &Config) -> anyhow::Result<StartResources> {
    while let Some(channel) = connect_to_predecessor(config).await {
        match take_over(config, channel).await {
            Err(error) if is_disconnect(&error) => tokio::time::sleep(RETRY_DELAY).await,
            result => return result.with_context(|| in_use_message(config)),
        }
    }
    let (listeners, sockets) = Listeners::bind_with_duplicates(config)?;
    Ok(StartResources { listeners, sockets, predecessor: None, live_state: None })
}

/// True if [`take_over`] failed because the predecessor closed the channel. Its other errors are only printed.
fn is_disconnect(error: &anyhow::Error) -> bool {
    error.downcast_ref().is_some_and(HandoverError::is_disconnect)
}

fn in_use_message(config: &Config) -> String {
    let data_dir = config.settings.data_dir.display();
    format!("{data_dir}: the data directory is in use by another process, which this one can't replace")
}

/// Connects to the process that uses the data directory, if there is one. Any failure counts as no process: if one
/// runs after all, its lock still protects the directory.
async fn connect_to_predecessor(config: &Config) -> Option<Channel> {
    let address = channel::address(&config.settings.data_dir).await.ok()?;
    let socket = UnixSeqpacket::connect(address).await.ok()?;
    Channel::new(socket).inspect_err(|error| tracing::warn!(%error, "can't take over from a running process")).ok()
}

/// Checks that this process can replace the predecessor, inherits its ports, and waits for the data directory.
async fn take_over(config: &Config, channel: Channel) -> anyhow::Result<StartResources> {
    let (message, mut fds) = channel.receive().await?;
    let Message::Offer(offer) = message else { bail!(HandoverError::Unexpected(message)) };
    check_offer(config, &offer)?;
    // The last descriptor is the live state, and the others are the ports.
    if fds.len() != offer.ports.len() + 1 {
        bail!("some of its sockets did not arrive");
    }
    let live_state = channel::read_frames(fds.remove(offer.ports.len()))?;
    let mut offered = Sockets::from_fds(offer.ports, fds);
    let (listeners, sockets) = Listeners::inherit(config, &mut offered)?;
    // A port that is left over suggests a second node that was given this directory by mistake.
    if let Some(Port { flag, addr }) = offered.ports().next() {
        bail!("it has {flag} {addr}. To change or remove a port, stop the node first");
    }
    channel.send(&Message::Release, &[]).await?;
    channel.wait_for(&Message::Released).await?;
    let predecessor = Predecessor { channel, was_ready: offer.is_ready, models: offer.models };
    Ok(StartResources { listeners, sockets, predecessor: Some(predecessor), live_state: Some(live_state) })
}

/// Checks that `config` describes the same node as the offer. In the messages, "it" is the predecessor.
fn check_offer(config: &Config, offer: &Offer) -> anyhow::Result<()> {
    if offer.node_name != config.node_name {
        bail!("its --node-name is {:?}", offer.node_name);
    }
    if offer.has_tokens && config.settings.tenant_token_file.is_none() {
        bail!("it has --tenant-token-file. To serve without keys, stop the node first");
    }
    if let Some(model) = offer.models.first()
        && config.extension.is_none()
    {
        bail!(
            "its router serves {model:?}, but this process has no setting of the router. To run the index service \
             alone, stop the node first"
        );
    }
    // Without a fixed port, a successor can't be told from a second node with the same directory.
    if offer.ports.iter().all(|port| port.addr.port() == 0) {
        bail!("it has no fixed port");
    }
    Ok(())
}
