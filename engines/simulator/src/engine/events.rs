//! Sockets of vLLM's KV cache events: one that publishes them, and one that repeats them on request.

use bytes::Bytes;
use parking_lot::Mutex;
use rmp::encode;
use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use tokio::runtime::{Builder, Runtime};
use zeromq::{Endpoint, PubSocket, RouterSocket, Socket, SocketRecv, SocketSend, ZmqError, ZmqMessage};

/// Messages that can be repeated.
const MAX_REPEATED: usize = 10_000;
/// The `medium` of the events of the host tier. Those of the GPUs have none.
const HOST_MEDIUM: &str = "CPU";

/// A change of a cache. Blocks are given by their names.
pub enum CacheEvent {
    /// Blocks have left the GPUs.
    Evicted(Vec<u64>),
    /// Blocks of a sequence are cached on the GPUs.
    Stored {
        /// All blocks of the sequence.
        names: Arc<[u64]>,
        /// Those that are new.
        new: Range<usize>,
        /// All tokens of the sequence.
        tokens: Arc<[u32]>,
        /// `None` for the base model.
        adapter: Option<Arc<str>>,
    },
    /// Blocks have left the host tier.
    EvictedFromHost(Vec<u64>),
    /// Blocks were copied to the host tier.
    StoredOnHost(Vec<u64>),
}

/// Messages that were sent, and the number of the first one that is kept.
#[derive(Default)]
struct Messages {
    first: u64,
    payloads: VecDeque<Bytes>,
}

/// Publishes the events of one engine. The sockets close when it is dropped.
pub struct EventPublisher {
    events: PubSocket,
    messages: Arc<Mutex<Messages>>,
    ports: [u16; 2],
    _runtime: SocketRuntime,
}

/// Runs the tasks of the sockets. Dropping it closes all their connections, as the end of a process does.
///
/// Dropping only a socket is not enough: it goes on accepting for a moment, and a subscriber that reconnects at once
/// gets a connection that stays open forever.
struct SocketRuntime(Option<Runtime>);

impl Drop for SocketRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// Port of a bound socket.
fn port(endpoint: &Endpoint) -> u16 {
    match endpoint {
        Endpoint::Tcp(_, port) => *port,
        _ => 0,
    }
}

impl EventPublisher {
    /// Opens both sockets on addresses like `tcp://127.0.0.1:5557`; port 0 stands for any free one.
    ///
    /// # Errors
    /// An address is in use or invalid.
    pub async fn bind(events_address: &str, replay_address: &str) -> Result<Self, ZmqError> {
        let runtime = Builder::new_multi_thread().worker_threads(1).thread_name("events").enable_all().build()?;
        let handle = runtime.handle().clone();
        let runtime = SocketRuntime(Some(runtime));
        let events_address = events_address.to_owned();
        let replay_address = replay_address.to_owned();
        let bind = async move {
            let mut events = PubSocket::new();
            let mut replay = RouterSocket::new();
            let ports = [port(&events.bind(&events_address).await?), port(&replay.bind(&replay_address).await?)];
            Ok::<_, ZmqError>((events, replay, ports))
        };
        let (events, replay, ports) = handle.spawn(bind).await.map_err(io::Error::other)??;
        let messages: Arc<Mutex<Messages>> = Arc::default();
        handle.spawn(repeat_messages(replay, Arc::clone(&messages)));
        Ok(Self { events, messages, ports, _runtime: runtime })
    }

    /// Ports of the events and of their repetition.
    pub fn ports(&self) -> [u16; 2] {
        self.ports
    }

    /// Uses the number of a message that is never sent, as if the network had lost it.
    pub fn lose(&mut self) {
        self.add(Bytes::new());
    }

    /// Forgets all messages but the last, as if its buffer had wrapped.
    pub fn keep_only_last(&mut self) {
        let mut messages = self.messages.lock();
        let forgotten = messages.payloads.len().saturating_sub(1);
        messages.payloads.drain(..forgotten);
        messages.first += forgotten as u64;
    }

    /// Keeps a message and returns its number.
    fn add(&self, payload: Bytes) -> u64 {
        let mut messages = self.messages.lock();
        messages.payloads.push_back(payload);
        if messages.payloads.len() > MAX_REPEATED {
            messages.payloads.pop_front();
            messages.first += 1;
        }
        messages.first + messages.payloads.len() as u64 - 1
    }

    /// Sends a message with this number of events, which `write` encodes. Writing to memory can't fail.
    pub async fn send(&mut self, events: u32, write: impl FnOnce(&mut Vec<u8>) -> Option<()>) -> Option<()> {
        let mut payload = Vec::new();
        encode::write_array_len(&mut payload, 3).ok()?;
        encode::write_f64(&mut payload, rand::random()).ok()?;
        encode::write_array_len(&mut payload, events).ok()?;
        write(&mut payload)?;
        encode::write_sint(&mut payload, 0).ok()?;
        let payload = Bytes::from(payload);
        let number = self.add(payload.clone());
        let parts = vec![Bytes::new(), number.to_be_bytes().to_vec().into(), payload];
        self.events.send(ZmqMessage::try_from(parts).ok()?).await.ok()
    }

    /// Announces a change of a cache whose blocks have `block_tokens` each.
    pub async fn publish(&mut self, event: CacheEvent, block_tokens: usize) {
        match event {
            CacheEvent::Evicted(names) => self.remove(&names).await,
            CacheEvent::Stored { names, new, tokens, adapter } => {
                let parent = names[..new.start].last().copied();
                let tokens = &tokens[new.start * block_tokens..new.end * block_tokens];
                self.store_in(None, adapter.as_deref(), parent, &names[new], tokens).await;
            }
            CacheEvent::EvictedFromHost(names) => self.remove_from(Some(HOST_MEDIUM), &names).await,
            // As in vLLM, the event has neither tokens nor a parent.
            CacheEvent::StoredOnHost(names) => self.store_in(Some(HOST_MEDIUM), None, None, &names, &[]).await,
        }
    }

    /// Announces stored blocks, which follow the block `parent`. `tokens` has those of all blocks.
    pub async fn store(&mut self, parent: Option<u64>, names: &[u64], tokens: &[u32]) {
        self.store_in(None, None, parent, names, tokens).await;
    }

    /// Like [`Self::store`], for the tier that vLLM calls `medium` and a LoRA adapter. `None` omits the field.
    pub async fn store_in(
        &mut self,
        medium: Option<&str>,
        adapter: Option<&str>,
        parent: Option<u64>,
        names: &[u64],
        tokens: &[u32],
    ) {
        let write = |event: &mut Vec<u8>| {
            encode::write_map_len(event, 5 + u32::from(adapter.is_some()) + u32::from(medium.is_some())).ok()?;
            write_text(event, "type", "BlockStored")?;
            if let Some(adapter) = adapter {
                write_text(event, "lora_name", adapter)?;
            }
            write_names(event, names)?;
            encode::write_str(event, "parent_block_hash").ok()?;
            match parent {
                Some(name) => _ = encode::write_uint(event, name).ok()?,
                None => encode::write_nil(event).ok()?,
            }
            encode::write_str(event, "token_ids").ok()?;
            encode::write_array_len(event, u32::try_from(tokens.len()).ok()?).ok()?;
            tokens.iter().try_for_each(|token| encode::write_uint(event, (*token).into()).ok().map(drop))?;
            encode::write_str(event, "block_size").ok()?;
            encode::write_uint(event, tokens.len().checked_div(names.len())? as u64).ok()?;
            if let Some(medium) = medium {
                write_text(event, "medium", medium)?;
            }
            Some(())
        };
        self.send(1, write).await;
    }

    /// Announces that blocks are gone.
    pub async fn remove(&mut self, names: &[u64]) {
        self.remove_from(None, names).await;
    }

    /// The same for any tier.
    async fn remove_from(&mut self, medium: Option<&str>, names: &[u64]) {
        let write = |event: &mut Vec<u8>| {
            encode::write_map_len(event, 2 + u32::from(medium.is_some())).ok()?;
            write_text(event, "type", "BlockRemoved")?;
            write_names(event, names)?;
            if let Some(medium) = medium {
                write_text(event, "medium", medium)?;
            }
            Some(())
        };
        self.send(1, write).await;
    }
}

fn write_text(event: &mut Vec<u8>, name: &str, text: &str) -> Option<()> {
    encode::write_str(event, name).ok()?;
    encode::write_str(event, text).ok()
}

fn write_names(event: &mut Vec<u8>, names: &[u64]) -> Option<()> {
    encode::write_str(event, "block_hashes").ok()?;
    encode::write_array_len(event, u32::try_from(names.len()).ok()?).ok()?;
    names.iter().try_for_each(|name| encode::write_uint(event, *name).ok().map(drop))
}

/// Answers requests for all messages from a number on. An empty message with the highest number ends the answer.
async fn repeat_messages(mut socket: RouterSocket, messages: Arc<Mutex<Messages>>) {
    while let Ok(request) = socket.recv().await {
        let number = request.get(2).and_then(|number| Some(u64::from_be_bytes(number.as_ref().try_into().ok()?)));
        let (Some(client), Some(first)) = (request.get(0), number) else { continue };
        let kept: Vec<(u64, Bytes)> = {
            let messages = messages.lock();
            (messages.first..)
                .zip(messages.payloads.iter().cloned())
                .skip_while(|(number, _)| *number < first)
                .collect()
        };
        for (number, payload) in kept.into_iter().chain([(u64::MAX, Bytes::new())]) {
            let parts = vec![client.clone(), Bytes::new(), Bytes::new(), number.to_be_bytes().to_vec().into(), payload];
            let Ok(message) = ZmqMessage::try_from(parts) else { continue };
            if socket.send(message).await.is_err() {
                break;
            }
        }
    }
}
