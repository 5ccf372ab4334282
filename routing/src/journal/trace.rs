//! Records the requests of all nodes as a trace for `prefixd replay`: times, lengths and keyed hashes, never text or
//! tokens.

use crate::engines::tenant::Tenant;
use crate::journal::evidence::Evidence;
use crate::journal::record::RequestRecord;
use crate::pick::{Measured, Policy, SessionHashes};
use prefixd_net::environment;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Capacity of the write queue. Further requests are dropped from the trace.
const MAX_QUEUED: usize = 1_024;
/// Size of the file at which the recording ends.
const MAX_FILE_BYTES: u64 = 1 << 30;

/// One line of a recorded trace.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct TraceLine {
    /// Arrival in milliseconds since the Unix epoch.
    pub timestamp: u64,
    /// Pool and base model of the engine, as `POOL/MODEL`.
    pub fleet: String,
    /// Tokens of the prompt.
    pub input_length: u32,
    /// Tokens of the answer; 0 if unknown.
    pub output_length: u32,
    /// Prompt tokens that were cached.
    pub cached_length: u32,
    /// True if neither the response nor KV events confirm `cached_length`.
    pub is_cached_length_estimated: bool,
    /// Keyed hash and size in bytes of the prompt's prefixes, the shortest first.
    pub prefixes: Vec<(u64, u32)>,
    /// Keyed hashes by which sticky sessions would route the request; `None` if it is unserved.
    pub session: Option<SessionHashes>,
    /// Number of the engines that could have served the request.
    pub engines: usize,
    /// The engine that did.
    pub engine: Measured,
    /// Keyed hash of the name of its replica.
    pub replica: Option<u64>,
    /// Number of the slots of that replica; 0 if its kind of engine has none.
    pub reported_slots: u32,
    /// The policy that chose the replica.
    pub routing: Option<Policy>,
    /// True if one engine computed the prompt, and another engine the answer.
    pub has_separate_prefill: bool,
    /// Microseconds from the arrival to the end of the response.
    pub duration_us: u64,
    /// Microseconds from the arrival to the first token of a stream.
    pub first_token_us: Option<u64>,
    /// The part of both times that the request spent in the node's queue and in earlier attempts.
    pub held_us: u64,
    /// True if the request was refused, failed or was abandoned. Only its time and its fleet are known.
    pub is_unserved: bool,
}

/// A trace that is being recorded, by a thread of its own.
#[derive(Clone, Debug)]
pub struct TraceRecorder(SyncSender<TraceLine>);

impl TraceRecorder {
    /// Starts to append to a file.
    ///
    /// # Errors
    /// The file can't be opened.
    pub fn start(path: &Path) -> io::Result<Self> {
        let file = File::options().create(true).append(true).open(path)?;
        let (sender, requests) = sync_channel(MAX_QUEUED);
        std::thread::Builder::new().name("trace".into()).spawn(move || {
            if let Err(error) = write(file, &requests) {
                tracing::warn!(%error, "stopped recording the trace");
            }
        })?;
        Ok(Self(sender))
    }

    /// Records a request of the tenant without blocking. Clients' errors and prompts that weren't understood are ignored.
    pub(super) fn record(&self, tenant: &Tenant, record: &RequestRecord, evidence: Option<&Evidence>) {
        if record.tenant.as_ref() != Some(&tenant.name) {
            return;
        }
        let computing =
            evidence.and_then(|evidence| Some(Arc::clone(&tenant.pools().by_key.get(&evidence.replica)?.engine)));
        let engine = computing.or_else(|| tenant.inventory.get(record.engine.as_ref()?));
        let base_model = engine.and_then(|engine| engine.base_model());
        let model = base_model.as_deref().or(record.model.as_deref()).unwrap_or_default();
        let timestamp = record.start_us / 1_000;
        let fleet = format!("{}/{model}", record.pool.as_deref().unwrap_or_default());
        let Some(evidence) = evidence else {
            if record.failure_cause().is_some() || record.is_abandoned() {
                _ = self.0.try_send(TraceLine { timestamp, fleet, is_unserved: true, ..TraceLine::default() });
            }
            return;
        };
        let input_length = record.prompt_tokens.unwrap_or(0);
        _ = self.0.try_send(TraceLine {
            timestamp,
            fleet,
            input_length,
            output_length: record.output_tokens.unwrap_or(0),
            cached_length: input_length.saturating_sub(record.computed_tokens()),
            is_cached_length_estimated: record.cached_tokens.is_none() && record.is_prediction_estimated,
            prefixes: evidence.outline.prefixes.clone(),
            session: Some(evidence.session.clone()),
            engines: evidence.replicas,
            engine: tenant.measured(&evidence.replica),
            replica: Some(xxh3_64(evidence.replica.as_bytes())),
            reported_slots: evidence.slots,
            routing: record.routing,
            has_separate_prefill: record.prefill_engine.is_some(),
            duration_us: record.duration_us,
            first_token_us: record.first_token_us,
            held_us: record.queue_us.saturating_add(record.retry_us),
            is_unserved: false,
        });
    }
}

fn write(mut file: File, requests: &Receiver<TraceLine>) -> io::Result<()> {
    // The key is never stored, so nobody can test whether the trace has a given text.
    let key = environment::random();
    // JSON has integers of 53 bits.
    let keyed = |hash: u64| xxh3_64_with_seed(&hash.to_le_bytes(), key) >> 11;
    let mut bytes = file.metadata()?.len();
    // A full disk or a crash may have left half a line.
    if bytes > 0 {
        file.write_all(b"\n")?;
    }
    for mut request in requests {
        for (hash, _) in &mut request.prefixes {
            *hash = keyed(*hash);
        }
        request.replica = request.replica.map(keyed);
        request.session = request.session.map(|session| session.rehashed(keyed));
        let line = serde_json::to_string(&request)? + "\n";
        bytes += line.len() as u64;
        if bytes > MAX_FILE_BYTES {
            return Err(io::Error::other("the file has reached 1 GiB"));
        }
        file.write_all(line.as_bytes())?;
    }
    Ok(())
}
