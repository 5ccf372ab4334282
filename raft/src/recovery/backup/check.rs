//! Checks a backup file without a node: its checksums, records, sizes and digest.

use crate::entry_codec;
use crate::recovery::backup::BackupFault;
use crate::state::snapshot_codec::decode_record;
use prefixd_index::snapshot::StatsRow;
use prefixd_index::{RecordDigest, SnapshotRecord};
use prefixd_storage::{BackupEnd, BackupHeader, BackupReader};
use std::collections::BTreeMap;
use std::io::Read;
use std::path::Path;

/// Maximum number of tenants that are counted separately. The others are counted under the name "".
const MAX_TENANTS: usize = 10_000;

/// Verified content of a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Contents {
    /// Header of the file.
    pub header: BackupHeader,
    /// Sizes.
    pub end: BackupEnd,
    /// Members of the backup's cluster: name, disk id, and true for a voter.
    pub members: Vec<(String, u64, bool)>,
    /// Number of tenants with a policy.
    pub policies: u64,
    /// Number of tenants with a quota.
    pub quotas: u64,
    /// Content of each tenant.
    pub tenants: BTreeMap<String, TenantContents>,
}

/// Content of one tenant.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct TenantContents {
    /// Entries that lookups can find.
    pub entries: u64,
    /// Replicas with stats.
    pub stats_rows: u64,
}

/// Reads and checks a whole backup, chunk by chunk. Blocks.
///
/// # Errors
/// The first error found, with the name of the file.
pub fn verify(path: &Path) -> Result<Contents, BackupFault> {
    verify_records(BackupReader::open(path)?, path, drop)
}

/// Like [`verify`], for a backup that isn't in a file. Errors name `path`.
///
/// # Errors
/// The first error found.
pub fn verify_stream(input: impl Read, path: &Path) -> Result<Contents, BackupFault> {
    verify_records(BackupReader::new(input, path)?, path, drop)
}

/// Like [`verify`], and passes each record to `visit`.
pub(super) fn verify_records(
    mut reader: BackupReader<impl Read>,
    path: &Path,
    mut visit: impl FnMut(SnapshotRecord),
) -> Result<Contents, BackupFault> {
    let header = reader.header().clone();
    let mut tally = Tally::default();
    while let Some(bytes) = reader.next_record()? {
        let number = tally.records;
        let record = decode_record(bytes).map_err(|e| BackupFault::content(path, format!("record {number}: {e}")))?;
        tally.push(&record).map_err(|what| BackupFault::content(path, format!("record {number}: {what}")))?;
        visit(record);
    }
    tally.compare(&header).map_err(|what| BackupFault::content(path, what))?;
    let (_, membership) = entry_codec::decode_members(&header.membership)
        .map_err(|e| BackupFault::content(path, format!("members: {e}")))?;
    let members = crate::types::wire_members(&membership);
    Ok(Contents {
        members: members.into_iter().map(|member| (member.name, member.node_id, member.voter)).collect(),
        // Known after the last record.
        end: reader.end().ok_or_else(|| BackupFault::content(path, "no end"))?,
        header,
        policies: tally.policies,
        quotas: tally.quotas,
        tenants: tally.tenants,
    })
}

/// Counts records.
#[derive(Default)]
struct Tally {
    records: u64,
    digest: RecordDigest,
    entries: u64,
    dead_entries: u64,
    stats_rows: u64,
    sessions: u64,
    policies: u64,
    quotas: u64,
    tenants: BTreeMap<String, TenantContents>,
}

impl Tally {
    /// Takes the next record in, or says what is wrong with it.
    fn push(&mut self, record: &SnapshotRecord) -> Result<(), String> {
        self.digest.push(record).map_err(|error| error.to_string())?;
        self.records += 1;
        match record {
            SnapshotRecord::Header(_)
            | SnapshotRecord::Engines(_)
            | SnapshotRecord::Templates(_)
            | SnapshotRecord::EngineOverrides(_)
            | SnapshotRecord::EntryWeights(_)
            | SnapshotRecord::Restore(_) => {}
            SnapshotRecord::Policies(rows) => self.policies += rows.len() as u64,
            SnapshotRecord::Quotas(rows) => self.quotas += rows.len() as u64,
            SnapshotRecord::Sessions(rows) => self.sessions += rows.len() as u64,
            SnapshotRecord::Stats(rows) => rows.iter().for_each(|row| self.count_stats(row)),
            SnapshotRecord::Entries(page) => {
                for run in &page.runs {
                    // The digest has rejected runs without a replica.
                    let Some(holder) = page.replicas.get(run.replica as usize) else { continue };
                    let blocks = u64::from(run.blocks);
                    if holder.cleared.is_some() {
                        self.dead_entries += blocks;
                    } else {
                        self.entries += blocks;
                        self.tenant(&holder.tenant).entries += blocks;
                    }
                }
            }
        }
        Ok(())
    }

    fn count_stats(&mut self, row: &StatsRow) {
        self.stats_rows += 1;
        self.tenant(&row.tenant).stats_rows += 1;
    }

    fn tenant(&mut self, name: &str) -> &mut TenantContents {
        let is_known = self.tenants.contains_key(name);
        let name = if is_known || self.tenants.len() < MAX_TENANTS { name } else { "" };
        self.tenants.entry(name.to_owned()).or_default()
    }

    /// Compares what was counted with what the header says.
    fn compare(&mut self, header: &BackupHeader) -> Result<(), String> {
        let digest = std::mem::take(&mut self.digest).finish();
        if digest != header.digest {
            return Err(format!("its records have digest {digest:032x}, its header says {:032x}", header.digest));
        }
        let found = [self.entries, self.dead_entries, self.stats_rows, self.sessions];
        let told = [header.entries, header.dead_entries, header.stats_rows, header.sessions];
        if found == told {
            return Ok(());
        }
        let shown = |[entries, dead, stats, sessions]: [u64; 4]| {
            format!("{entries} entries, {dead} dead ones, {stats} stats rows, {sessions} sessions")
        };
        Err(format!("it holds {}; its header says {}", shown(found), shown(told)))
    }
}
