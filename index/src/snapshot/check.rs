//! Computes the digest of snapshot records without building the index. The writer of a snapshot compares it with the
//! state's digest before the snapshot is used.

use crate::digest::{self, EntryFields, NameHash};
use crate::rows::{EntryPage, RowError, StatsRow};
use crate::snapshot::LoadError;
use crate::snapshot::record::SnapshotRecord;

/// Digest of a sequence of records: the header first, the others in any order.
#[derive(Default)]
pub struct RecordDigest {
    has_header: bool,
    digest: u128,
}

impl RecordDigest {
    /// Adds the next record.
    ///
    /// # Errors
    /// The record is invalid, or out of order.
    pub fn push(&mut self, record: &SnapshotRecord) -> Result<(), LoadError> {
        match record {
            SnapshotRecord::Header(_) if self.has_header => return Err(LoadError::Header),
            SnapshotRecord::Header(header) => {
                header.check_version()?;
                self.has_header = true;
            }
            _ if !self.has_header => return Err(LoadError::Header),
            SnapshotRecord::Policies(rows) => {
                for (tenant, policy) in rows {
                    self.add(digest::policy(tenant, policy));
                }
            }
            SnapshotRecord::Quotas(rows) => {
                for (tenant, quota) in rows {
                    self.add(digest::quota(tenant, *quota));
                }
            }
            // The state's digest doesn't cover these records.
            SnapshotRecord::Sessions(_) | SnapshotRecord::Restore(_) => {}
            SnapshotRecord::Engines(rows) => {
                for (engine, state) in rows {
                    self.add(digest::engine(engine, state));
                }
            }
            SnapshotRecord::EngineOverrides(overrides) => self.add(digest::overrides(overrides)),
            SnapshotRecord::EntryWeights(weights) => self.add(digest::weights(weights)),
            SnapshotRecord::Templates(rows) => rows.iter().for_each(|template| self.add(digest::template(template))),
            SnapshotRecord::Stats(rows) => rows.iter().for_each(|row| self.add_stats(row)),
            SnapshotRecord::Entries(page) => self.add_page(page)?,
        }
        Ok(())
    }

    /// Digest of all records.
    pub fn finish(self) -> u128 {
        self.digest
    }

    fn add_page(&mut self, page: &EntryPage) -> Result<(), RowError> {
        let replicas: Vec<NameHash> =
            page.replicas.iter().map(|name| digest::replica(&name.tenant, &name.model, &name.replica)).collect();
        let partitions: Vec<NameHash> =
            page.partitions.iter().map(|name| digest::partition(&name.scheme, &name.adapter)).collect();
        page.for_each_entry(|entry| {
            // Cleared entries only wait to be purged, and are no longer part of the digest.
            if entry.replica.cleared.is_some() {
                return Ok(());
            }
            let run = entry.run;
            let fields = EntryFields {
                hash: entry.hash,
                last_seen_us: run.last_seen_us,
                tokens: entry.tokens,
                tier: run.tier,
                accesses: run.accesses,
            };
            // `for_each_entry` has checked both indexes.
            self.add(digest::entry(&replicas[run.replica as usize], &partitions[run.partition as usize], &fields));
            Ok(())
        })
    }

    fn add_stats(&mut self, row: &StatsRow) {
        let replica = digest::replica(&row.tenant, &row.model, &row.replica);
        self.add(digest::stats(&replica, &row.stats, row.payload_us, row.liveness_us));
    }

    fn add(&mut self, digest: u128) {
        self.digest = self.digest.wrapping_add(digest);
    }
}
