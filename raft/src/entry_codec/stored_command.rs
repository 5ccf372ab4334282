//! Commands as the log stores them. Deltas repeat the same few names, so a command with deltas stores each name once,
//! in a table to which the deltas refer. Other commands use their derived encoding.
//!
//! The order of the fields and variants in this file is part of the stored format.

use prefixd_index::command::{Batch, Command};
use prefixd_index::delta::{
    Chain, Delta, EngineDelta, EntryGroup, Event, EventKind, PackedHashes, RemovedHashes, SingleHashes, Stats, Update,
};
use prefixd_storage::CodecError;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;

/// Command as it is stored. Borrowed to encode it, owned after decoding.
#[derive(Serialize, Deserialize)]
pub(super) enum StoredCommand<'a> {
    Deltas { names: Vec<Cow<'a, str>>, batches: Vec<StoredBatch<'a>> },
    Other(Cow<'a, Command>),
}

#[derive(Serialize, Deserialize)]
pub(super) struct StoredBatch<'a> {
    session: u128,
    sequence: u64,
    deltas: Vec<StoredDelta<'a>>,
}

/// Position of a name in the table of the command.
type NameIndex = u32;

#[derive(Serialize, Deserialize)]
enum StoredDelta<'a> {
    Update(StoredUpdate<'a>),
    Event {
        replica: NameIndex,
        tenant: NameIndex,
        model: NameIndex,
        kind: Cow<'a, EventKind>,
    },
    Engine {
        epoch: u64,
        sequence: u64,
        period_us: u64,
        is_cleared: bool,
        removed: Vec<StoredRemoval<'a>>,
        update: StoredUpdate<'a>,
        is_leaving: bool,
    },
}

#[derive(Serialize, Deserialize)]
struct StoredUpdate<'a> {
    replica: NameIndex,
    tenant: NameIndex,
    model: NameIndex,
    scheme: NameIndex,
    timestamp_us: u64,
    entries: Vec<StoredGroup<'a>>,
    stats: Option<Stats>,
}

#[derive(Serialize, Deserialize)]
struct StoredGroup<'a> {
    adapter: NameIndex,
    tier: i32,
    chain: Option<Cow<'a, Chain>>,
    singles: Cow<'a, SingleHashes>,
}

#[derive(Serialize, Deserialize)]
struct StoredRemoval<'a> {
    adapter: NameIndex,
    hashes: Cow<'a, PackedHashes>,
}

/// Collects the names of a command. Each `store_*` method converts one part of the command, and adds its names.
#[derive(Default)]
struct NameTable<'a> {
    names: Vec<Cow<'a, str>>,
    indexes: HashMap<&'a str, NameIndex>,
}

impl<'a> NameTable<'a> {
    /// Returns the position of `name`, after adding it to the table if it is new.
    fn intern(&mut self, name: &'a str) -> NameIndex {
        *self.indexes.entry(name).or_insert_with(|| {
            self.names.push(Cow::Borrowed(name));
            // Can't overflow, because the size of a command is limited.
            u32::try_from(self.names.len() - 1).unwrap_or(u32::MAX)
        })
    }

    fn store_batch(&mut self, batch: &'a Batch) -> StoredBatch<'a> {
        let deltas = batch.deltas.iter().map(|delta| self.store_delta(delta)).collect();
        StoredBatch { session: batch.session, sequence: batch.sequence, deltas }
    }

    fn store_delta(&mut self, delta: &'a Delta) -> StoredDelta<'a> {
        match delta {
            Delta::Update(update) => StoredDelta::Update(self.store_update(update)),
            Delta::Event(event) => StoredDelta::Event {
                replica: self.intern(&event.replica),
                tenant: self.intern(&event.tenant),
                model: self.intern(&event.model),
                kind: Cow::Borrowed(&event.kind),
            },
            Delta::Engine(delta) => StoredDelta::Engine {
                epoch: delta.epoch,
                sequence: delta.sequence,
                period_us: delta.period_us,
                is_cleared: delta.is_cleared,
                removed: delta.removed.iter().map(|removed| self.store_removal(removed)).collect(),
                update: self.store_update(&delta.update),
                is_leaving: delta.is_leaving,
            },
        }
    }

    fn store_update(&mut self, update: &'a Update) -> StoredUpdate<'a> {
        StoredUpdate {
            replica: self.intern(&update.replica),
            tenant: self.intern(&update.tenant),
            model: self.intern(&update.model),
            scheme: self.intern(&update.scheme),
            timestamp_us: update.timestamp_us,
            entries: update.entries.iter().map(|group| self.store_group(group)).collect(),
            stats: update.stats,
        }
    }

    fn store_removal(&mut self, removed: &'a RemovedHashes) -> StoredRemoval<'a> {
        StoredRemoval { adapter: self.intern(&removed.adapter), hashes: Cow::Borrowed(&removed.hashes) }
    }

    fn store_group(&mut self, group: &'a EntryGroup) -> StoredGroup<'a> {
        StoredGroup {
            adapter: self.intern(&group.adapter),
            tier: group.tier,
            chain: group.chain.as_ref().map(Cow::Borrowed),
            singles: Cow::Borrowed(&group.singles),
        }
    }
}

impl<'a> StoredCommand<'a> {
    /// Converts a command to its stored form.
    pub(super) fn new(command: &'a Command) -> Self {
        match command {
            Command::Deltas(batches) => {
                let mut table = NameTable::default();
                let batches = batches.iter().map(|batch| table.store_batch(batch)).collect();
                Self::Deltas { names: table.names, batches }
            }
            other => Self::Other(Cow::Borrowed(other)),
        }
    }

    /// Converts the stored form back. Fails if it refers to a name outside its table.
    pub(super) fn into_command(self) -> Result<Command, CodecError> {
        match self {
            Self::Deltas { names, batches } => {
                let names: Vec<Arc<str>> = names.into_iter().map(|name| name.into()).collect();
                let batches = batches.into_iter().map(|batch| batch.into_batch(&names)).collect::<Result<_, _>>()?;
                Ok(Command::Deltas(batches))
            }
            Self::Other(command) => Ok(command.into_owned()),
        }
    }
}

impl StoredBatch<'_> {
    fn into_batch(self, names: &[Arc<str>]) -> Result<Batch, CodecError> {
        let deltas = self.deltas.into_iter().map(|delta| delta.into_delta(names)).collect::<Result<_, _>>()?;
        Ok(Batch { session: self.session, sequence: self.sequence, deltas })
    }
}

impl StoredDelta<'_> {
    fn into_delta(self, names: &[Arc<str>]) -> Result<Delta, CodecError> {
        let name = |index| name_at(names, index).map(|name| name.to_string());
        Ok(match self {
            Self::Update(update) => Delta::Update(update.into_update(names)?),
            Self::Event { replica, tenant, model, kind } => {
                let kind = kind.into_owned();
                Delta::Event(Event { kind, replica: name(replica)?, tenant: name(tenant)?, model: name(model)? })
            }
            Self::Engine { epoch, sequence, period_us, is_cleared, removed, update, is_leaving } => {
                let removed =
                    removed.into_iter().map(|removal| removal.into_hashes(names)).collect::<Result<_, _>>()?;
                let update = update.into_update(names)?;
                Delta::Engine(Box::new(EngineDelta {
                    epoch,
                    sequence,
                    period_us,
                    is_cleared,
                    removed,
                    update,
                    is_leaving,
                }))
            }
        })
    }
}

impl StoredUpdate<'_> {
    fn into_update(self, names: &[Arc<str>]) -> Result<Update, CodecError> {
        let name = |index| name_at(names, index).map(|name| name.to_string());
        Ok(Update {
            replica: name(self.replica)?,
            tenant: name(self.tenant)?,
            model: name(self.model)?,
            scheme: name(self.scheme)?,
            timestamp_us: self.timestamp_us,
            entries: self.entries.into_iter().map(|group| group.into_group(names)).collect::<Result<_, _>>()?,
            stats: self.stats,
        })
    }
}

impl StoredGroup<'_> {
    fn into_group(self, names: &[Arc<str>]) -> Result<EntryGroup, CodecError> {
        Ok(EntryGroup {
            adapter: name_at(names, self.adapter)?,
            tier: self.tier,
            chain: self.chain.map(Cow::into_owned),
            singles: self.singles.into_owned(),
        })
    }
}

impl StoredRemoval<'_> {
    fn into_hashes(self, names: &[Arc<str>]) -> Result<RemovedHashes, CodecError> {
        Ok(RemovedHashes { adapter: name_at(names, self.adapter)?, hashes: self.hashes.into_owned() })
    }
}

fn name_at(names: &[Arc<str>], index: NameIndex) -> Result<Arc<str>, CodecError> {
    names.get(index as usize).cloned().ok_or(CodecError::UnknownName)
}
