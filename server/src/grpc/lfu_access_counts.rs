//! Access counts for LFU eviction. Lookups of LFU tenants record which entries they returned; every few seconds the
//! counts are proposed as log commands, so that all nodes evict the same entries. Lookups never wait here: when the
//! buffer is full or locked, counts are dropped, because a sample is enough to order evictions.

use parking_lot::Mutex;
use prefixd_index::command::{Command, EntryAccesses};
use prefixd_index::delta::PackedHashes;
use prefixd_raft::Node;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Time between two flushes of the buffer.
const FLUSH_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum hashes in the buffer.
const MAX_BUFFERED_HASHES: usize = 65_536;
/// Maximum hashes in one command.
const MAX_HASHES_PER_COMMAND: usize = 16_384;

/// Access counts of one node that aren't proposed yet.
#[derive(Debug, Default)]
pub(super) struct AccessCounts {
    buffer: Mutex<Buffer>,
}

#[derive(Debug, Default)]
struct Buffer {
    accesses: Vec<EntryAccesses>,
    /// Number of hashes in `accesses`.
    hash_count: usize,
}

impl AccessCounts {
    /// Records the entries that one lookup returned.
    pub(super) fn record(&self, accesses: Vec<EntryAccesses>) {
        if accesses.is_empty() {
            return;
        }
        let Some(mut buffer) = self.buffer.try_lock() else { return };
        let hash_count: usize = accesses.iter().map(|entry_accesses| entry_accesses.hashes.len()).sum();
        if buffer.hash_count + hash_count <= MAX_BUFFERED_HASHES {
            buffer.hash_count += hash_count;
            buffer.accesses.extend(accesses);
        }
    }

    /// Proposes the buffered counts every [`FLUSH_INTERVAL`] until the node stops. Counts that can't be committed are
    /// dropped.
    pub(super) async fn run(&self, node: Node, stopping: CancellationToken) {
        let committing = node.failures().operation("commit the access counts for LFU eviction");
        let mut ticks = tokio::time::interval(FLUSH_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        while stopping.run_until_cancelled(ticks.tick()).await.is_some() {
            let mut result = Ok(());
            for command in pack_commands(self.take()) {
                result = result.and(node.propose(command).await.map(drop));
            }
            committing.record(&result);
        }
    }

    fn take(&self) -> Vec<EntryAccesses> {
        let mut buffer = self.buffer.lock();
        std::mem::take(&mut *buffer).accesses
    }
}

/// The replica and the scope that hold an entry. Together with a hash, they identify the entry.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Holder {
    tenant: String,
    model: String,
    scheme: String,
    adapter: String,
    replica: String,
}

impl Holder {
    /// Returns `None` for a hash over 255 bytes, which can't occur in hashes that were packed before.
    fn accesses(&self, hashes: &[Vec<u8>], counts: Vec<u32>) -> Option<EntryAccesses> {
        let Self { tenant, model, scheme, adapter, replica } = self.clone();
        Some(EntryAccesses { tenant, model, scheme, adapter, replica, hashes: PackedHashes::pack(hashes)?, counts })
    }
}

type CountsByHash = BTreeMap<Vec<u8>, u32>;

/// Adds up the counts of each entry.
fn merge(accesses: Vec<EntryAccesses>) -> BTreeMap<Holder, CountsByHash> {
    let mut merged: BTreeMap<Holder, CountsByHash> = BTreeMap::new();
    for EntryAccesses { tenant, model, scheme, adapter, replica, hashes, counts } in accesses {
        let entries = merged.entry(Holder { tenant, model, scheme, adapter, replica }).or_default();
        for (hash, count) in hashes.iter().zip(counts) {
            let total = entries.entry(hash.to_vec()).or_default();
            *total = total.saturating_add(count);
        }
    }
    merged
}

/// Packs the counts into as few commands as possible.
fn pack_commands(accesses: Vec<EntryAccesses>) -> Vec<Command> {
    let mut commands = Vec::new();
    let mut pending = Vec::new();
    let mut room = MAX_HASHES_PER_COMMAND;
    for (holder, entries) in merge(accesses) {
        let mut entries = entries.into_iter().peekable();
        while entries.peek().is_some() {
            let (hashes, counts): (Vec<_>, Vec<_>) = entries.by_ref().take(room).unzip();
            room -= hashes.len();
            pending.extend(holder.accesses(&hashes, counts));
            if room == 0 {
                commands.push(Command::AccessCounts(std::mem::take(&mut pending)));
                room = MAX_HASHES_PER_COMMAND;
            }
        }
    }
    if !pending.is_empty() {
        commands.push(Command::AccessCounts(pending));
    }
    commands
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry_accesses(replica: &str, hashes: &[&str]) -> EntryAccesses {
        EntryAccesses {
            tenant: "t".into(),
            model: "m".into(),
            scheme: "s".into(),
            adapter: String::new(),
            replica: replica.into(),
            hashes: PackedHashes::pack(hashes).unwrap(),
            counts: vec![1; hashes.len()],
        }
    }

    /// (replica, hash, count) for each entry in the commands.
    fn flatten(commands: &[Command]) -> Vec<(String, Vec<u8>, u32)> {
        let mut all = Vec::new();
        for command in commands {
            let Command::AccessCounts(accesses) = command else { panic!("{command:?}") };
            for entry_accesses in accesses {
                let pairs = entry_accesses.hashes.iter().zip(&entry_accesses.counts);
                all.extend(pairs.map(|(hash, count)| (entry_accesses.replica.clone(), hash.to_vec(), *count)));
            }
        }
        all
    }

    #[test]
    fn merges_counts_of_the_same_entry() {
        let commands = pack_commands(vec![
            entry_accesses("b", &["x"]),
            entry_accesses("a", &["x", "yy"]),
            entry_accesses("a", &["yy"]),
        ]);
        assert_eq!(commands.len(), 1);
        let expected = [("a", "x", 1), ("a", "yy", 2), ("b", "x", 1)].map(|(r, h, n)| (r.into(), h.into(), n));
        assert_eq!(flatten(&commands), expected);
        assert!(pack_commands(Vec::new()).is_empty());
    }

    #[test]
    fn limits_the_size_of_commands() {
        let hashes: Vec<String> = (0..MAX_HASHES_PER_COMMAND + 1).map(|i| format!("{i:08}")).collect();
        let hashes: Vec<&str> = hashes.iter().map(String::as_str).collect();
        let split = pack_commands(vec![entry_accesses("a", &hashes), entry_accesses("b", &["x"])]);
        assert_eq!(split.len(), 2);
        assert_eq!(flatten(&split).len(), MAX_HASHES_PER_COMMAND + 2);
    }

    #[test]
    fn limits_the_size_of_the_buffer() {
        let hashes = vec!["x"; MAX_HASHES_PER_COMMAND + 1];
        let counts = AccessCounts::default();
        for flush in 0..2 {
            for _ in 0..10 {
                counts.record(vec![entry_accesses("a", &hashes)]);
            }
            assert_eq!(counts.take().len(), MAX_BUFFERED_HASHES / hashes.len(), "flush {flush}");
        }
        assert!(counts.take().is_empty());
    }
}
