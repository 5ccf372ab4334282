//! Checks a backup file without a node: its checksums, records, sizes and digest.

use crate::entry_codec::{self, FEATURE_MAX};
use crate::member::Member;
use crate::recovery::backup::error::{ContentError, RestoreError, RowCounts, VerifyError};
use crate::state::snapshot_codec::decode_record;
use crate::types::members_of;
use prefixd_index::snapshot::StatsRow;
use prefixd_index::{RecordDigest, SnapshotRecord};
use prefixd_storage::{BackupEnd, BackupHeader, BackupReader};
use std::collections::BTreeMap;
use std::io::Read;
use std::path::Path;

/// Maximum number of tenants that are counted separately.
const MAX_TENANTS: usize = 10_000;
/// The name under which all further tenants are counted. No valid tenant has it.
const OTHER_TENANTS: &str = "";

/// Verified content of a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Contents {
    /// Header of the file.
    pub header: BackupHeader,
    /// Trailer of the file, with its sizes.
    pub end: BackupEnd,
    /// Members of the backup's cluster.
    pub members: Vec<Member>,
    /// Number of tenants with a policy.
    pub policies: u64,
    /// Number of tenants with a quota.
    pub quotas: u64,
    /// Content of each tenant. Tenants after the first 10,000 are summed up under the empty name.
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
pub fn verify(path: &Path) -> Result<Contents, VerifyError> {
    verify_records(BackupReader::open(path)?, path, drop)
}

/// Like [`verify`], for a backup that isn't in a file. Errors name `path`.
///
/// # Errors
/// The first error found.
pub fn verify_stream(input: impl Read, path: &Path) -> Result<Contents, VerifyError> {
    verify_records(BackupReader::new(input, path)?, path, drop)
}

/// Like [`verify`], and passes each record to `visit`.
pub(super) fn verify_records(
    mut reader: BackupReader<impl Read>,
    path: &Path,
    mut visit: impl FnMut(SnapshotRecord),
) -> Result<Contents, VerifyError> {
    let header = reader.header().clone();
    let mut tally = Tally::default();
    while let Some(bytes) = reader.next_record()? {
        let record = tally.push(bytes).map_err(|error| error.in_file(path))?;
        visit(record);
    }
    compare_with_header(tally.digest.finish(), tally.rows, &header).map_err(|error| error.in_file(path))?;
    let (_, membership) = entry_codec::decode_members(&header.membership)
        .map_err(|error| ContentError::InvalidMembers(error).in_file(path))?;
    Ok(Contents {
        members: members_of(&membership),
        end: reader.end().ok_or_else(|| ContentError::NoEnd.in_file(path))?,
        header,
        policies: tally.policies,
        quotas: tally.quotas,
        tenants: tally.tenants,
    })
}

/// Fails if only a later release can apply the content of a backup.
pub(super) fn check_feature_level(path: &Path, header: &BackupHeader) -> Result<(), RestoreError> {
    if header.feature_level <= FEATURE_MAX {
        return Ok(());
    }
    Err(RestoreError::FeatureLevel {
        path: path.to_owned(),
        found: header.feature_level,
        release: header.release.clone(),
    })
}

/// The digest and the counts of the records that were read so far.
#[derive(Default)]
struct Tally {
    records: u64,
    digest: RecordDigest,
    rows: RowCounts,
    policies: u64,
    quotas: u64,
    tenants: BTreeMap<String, TenantContents>,
}

impl Tally {
    /// Decodes, checks and counts the next record.
    fn push(&mut self, bytes: &[u8]) -> Result<SnapshotRecord, ContentError> {
        let number = self.records;
        let record = decode_record(bytes).map_err(|source| ContentError::UndecodableRecord { number, source })?;
        self.digest.push(&record).map_err(|source| ContentError::InvalidRecord { number, source })?;
        self.count(&record);
        Ok(record)
    }

    fn count(&mut self, record: &SnapshotRecord) {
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
            SnapshotRecord::Sessions(rows) => self.rows.sessions += rows.len() as u64,
            SnapshotRecord::Stats(rows) => rows.iter().for_each(|row| self.count_stats(row)),
            SnapshotRecord::Entries(page) => {
                for run in &page.runs {
                    // The digest has rejected runs without a replica.
                    let Some(replica) = page.replicas.get(run.replica as usize) else { continue };
                    let blocks = u64::from(run.blocks);
                    if replica.cleared.is_some() {
                        self.rows.dead_entries += blocks;
                    } else {
                        self.rows.entries += blocks;
                        self.tenant(&replica.tenant).entries += blocks;
                    }
                }
            }
        }
    }

    fn count_stats(&mut self, row: &StatsRow) {
        self.rows.stats_rows += 1;
        self.tenant(&row.tenant).stats_rows += 1;
    }

    fn tenant(&mut self, name: &str) -> &mut TenantContents {
        let is_known = self.tenants.contains_key(name);
        let name = if is_known || self.tenants.len() < MAX_TENANTS { name } else { OTHER_TENANTS };
        self.tenants.entry(name.to_owned()).or_default()
    }
}

/// Fails unless the digest and the counts of all records are those that the header states.
fn compare_with_header(digest: u128, rows: RowCounts, header: &BackupHeader) -> Result<(), ContentError> {
    if digest != header.digest {
        return Err(ContentError::WrongDigest { found: digest, expected: header.digest });
    }
    let BackupHeader { entries, dead_entries, stats_rows, sessions, .. } = *header;
    let expected = RowCounts { entries, dead_entries, stats_rows, sessions };
    if rows != expected {
        return Err(ContentError::WrongCounts { found: rows, expected });
    }
    Ok(())
}
