//! Determines the age of a backup, and how many of its entries have expired since it was taken.

use prefixd_index::SnapshotRecord;
use prefixd_index::policy::PolicySet;
use prefixd_index::restore::last_known_us;

/// The age of a backup and the number of its expired entries.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupAge {
    /// Age in microseconds.
    pub age_us: u64,
    /// Entries that are older than their time to live.
    pub expired_entries: u64,
}

/// Counts the expired entries in the records of a backup. Relies on the order in which nodes write them: the header
/// and the policies come before the entries.
#[derive(Default)]
pub(super) struct Expiry {
    now_us: u64,
    /// Cluster time at which the backup was taken.
    backup_us: u64,
    expired_entries: u64,
    /// The default time to live of the running cluster, or else of the backup once its header was read.
    default_ttl_us: Option<u64>,
    /// The policies of the running cluster, if the restore doesn't replace them.
    pub(super) kept_policies: Option<PolicySet>,
    /// The policies and quotas in the backup, which a restore into a running cluster also proposes.
    pub(super) backup_policies: PolicySet,
}

impl Expiry {
    /// Counts the entries that have expired at `now_us` under the settings in the backup.
    pub(super) fn at(now_us: u64) -> Self {
        Self { now_us, ..Self::default() }
    }

    /// Counts the entries that have expired at `now_us` under the settings of a running cluster.
    pub(super) fn in_cluster(now_us: u64, default_ttl_us: u64, kept_policies: Option<PolicySet>) -> Self {
        Self { default_ttl_us: Some(default_ttl_us), kept_policies, ..Self::at(now_us) }
    }

    /// Processes the next record of the backup.
    pub(super) fn push(&mut self, record: &SnapshotRecord) {
        match record {
            SnapshotRecord::Header(header) => {
                self.backup_us = header.time_us;
                self.default_ttl_us.get_or_insert(header.meta.default_ttl_us);
            }
            SnapshotRecord::Policies(rows) => self.backup_policies.policies.extend(rows.iter().cloned()),
            SnapshotRecord::Quotas(rows) => self.backup_policies.quotas.extend(rows.iter().cloned()),
            SnapshotRecord::Entries(page) => {
                for run in &page.runs {
                    // A run without a replica fails the verification of the backup.
                    let Some(replica) = page.replicas.get(run.replica as usize) else { continue };
                    let known_us = last_known_us(run.last_seen_us, self.backup_us);
                    if replica.cleared.is_none() && self.has_expired(&replica.tenant, known_us) {
                        self.expired_entries += u64::from(run.blocks);
                    }
                }
            }
            SnapshotRecord::Sessions(_)
            | SnapshotRecord::Stats(_)
            | SnapshotRecord::Engines(_)
            | SnapshotRecord::Templates(_)
            | SnapshotRecord::EngineOverrides(_)
            | SnapshotRecord::EntryWeights(_)
            | SnapshotRecord::Restore(_) => {}
        }
    }

    /// True if the whole backup is older than the time to live of a tenant.
    pub(super) fn is_too_old_for(&self, tenant: &str) -> bool {
        self.has_expired(tenant, self.backup_us)
    }

    /// True if an entry that was last known to be cached at `known_us` has expired.
    fn has_expired(&self, tenant: &str, known_us: u64) -> bool {
        let policies = &self.kept_policies.as_ref().unwrap_or(&self.backup_policies).policies;
        // As in the index, a time to live of 0 selects the default.
        let tenant_ttl_us = policies.get(tenant).and_then(|policy| policy.ttl_us).filter(|ttl_us| *ttl_us > 0);
        let Some(ttl_us) = tenant_ttl_us.or(self.default_ttl_us) else { return false };
        self.now_us.saturating_sub(known_us) >= ttl_us
    }

    pub(super) fn age(&self) -> BackupAge {
        BackupAge { age_us: self.now_us.saturating_sub(self.backup_us), expired_entries: self.expired_entries }
    }
}
