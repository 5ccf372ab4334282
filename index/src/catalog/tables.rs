//! Tables that the writer shares with readers. Readers never take a lock. Ids of names are never reused: otherwise a
//! reader that has resolved a name just before its removal could read entries of another tenant.
//!
//! A *domain* is a tenant and a model. A *scope* adds a hash scheme, and a *partition* also an adapter.

use crate::applied::IndexStatus;
use crate::catalog::counter::Counter;
use crate::catalog::directory::ReplicaDirectory;
use crate::catalog::engines::EngineCatalog;
use crate::catalog::names::{Domain, Model, Partition, Replica, ReplicaBlockSize, Scope, ScopedReplica, Tenant};
use crate::catalog::other_names::OtherNames;
use crate::catalog::seeded_hash::SeededHash;
use crate::catalog::settings::LookupSettings;
use crate::overrides::EngineOverrides;
use crate::store::SharedStore;
use crate::template::{Template, TemplateId};
use arc_swap::ArcSwap;
use papaya::{Equivalent, HashMap};
use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Arbitrary bits that make the store's seed differ from the seed of the names.
const STORE_SEED_MASK: u64 = 0x9e37_79b9_7f4a_7c15;

/// All data that readers can access.
pub(crate) struct Tables {
    /// Tenants, models, domains, scopes, partitions and replicas by name. An item always has the kind of its key.
    pub(crate) names: HashMap<NameKey, NamedItem, SeededHash>,
    /// Entries.
    pub(crate) store: Arc<SharedStore>,
    /// Visible entries, without the reserved tenant.
    pub(crate) entries: Counter,
    /// The block size of each replica that has enough entries to infer it with certainty.
    pub(crate) block_sizes: HashMap<ScopedReplica, ReplicaBlockSize, SeededHash>,
    /// Registered engines.
    pub(crate) engines: ArcSwap<EngineCatalog>,
    /// Number of heartbeats that were recorded.
    pub(crate) heartbeat_count: AtomicU64,
    /// Further names of the registered models. Heartbeats change them.
    pub(crate) other_names: ArcSwap<OtherNames>,
    /// Engines that operators have added, drained or removed.
    pub(crate) overrides: ArcSwap<EngineOverrides>,
    /// Prompt templates.
    pub(crate) templates: ArcSwap<BTreeMap<TemplateId, Arc<Template>>>,
    /// Policies and parameters for lookups.
    pub(crate) settings: ArcSwap<LookupSettings>,
    /// Status after the last log entry.
    pub(crate) status: ArcSwap<IndexStatus>,
    /// Incremented whenever a name other than a replica's is added or removed. Readers don't cache replicas.
    names_version: AtomicU64,
    /// Unique id of these tables in the process, for caches.
    pub(crate) id: u64,
}

/// Parent id of tenants and models, which have no parent. Real ids start at 1.
pub(crate) const NO_PARENT: u64 = 0;

static NEXT_TABLES_ID: AtomicU64 = AtomicU64::new(1);

impl Tables {
    pub(crate) fn new(hash_seed: u64) -> Self {
        Self {
            names: HashMap::with_hasher(SeededHash(hash_seed)),
            store: Arc::new(SharedStore::new(hash_seed.rotate_left(32) ^ STORE_SEED_MASK)),
            entries: Counter::default(),
            block_sizes: HashMap::with_hasher(SeededHash(hash_seed)),
            engines: ArcSwap::default(),
            heartbeat_count: AtomicU64::default(),
            other_names: ArcSwap::default(),
            overrides: ArcSwap::default(),
            templates: ArcSwap::default(),
            settings: ArcSwap::default(),
            status: ArcSwap::default(),
            names_version: AtomicU64::new(0),
            id: NEXT_TABLES_ID.fetch_add(1, Ordering::Relaxed),
        }
    }

    /// Records that a name was added or removed. Only for the writer.
    pub(crate) fn record_name_change(&self, kind: NameKind) {
        if kind != NameKind::Replica {
            // A reader that sees the new version must also see the changed name.
            self.names_version.fetch_add(1, Ordering::Release);
        }
    }

    /// Version of the names. As long as it stays the same, cached results of resolving names are valid.
    pub(crate) fn names_version(&self) -> u64 {
        self.names_version.load(Ordering::Acquire)
    }

    pub(crate) fn scope<'g>(
        &self,
        domain_id: u64,
        scheme: &str,
        guard: &'g impl papaya::Guard,
    ) -> Option<&'g Arc<Scope>> {
        match self.names.get(&NameRef { kind: NameKind::Scope, parent: domain_id, name: scheme }, guard) {
            Some(NamedItem::Scope(scope)) => Some(scope),
            _ => None,
        }
    }

    pub(crate) fn partition<'g>(
        &self,
        scope_id: u64,
        adapter: &str,
        guard: &'g impl papaya::Guard,
    ) -> Option<&'g Arc<Partition>> {
        match self.names.get(&NameRef { kind: NameKind::Partition, parent: scope_id, name: adapter }, guard) {
            Some(NamedItem::Partition(partition)) => Some(partition),
            _ => None,
        }
    }

    pub(crate) fn replica<'g>(
        &self,
        domain_id: u64,
        replica: &str,
        guard: &'g impl papaya::Guard,
    ) -> Option<&'g Arc<Replica>> {
        match self.names.get(&NameRef { kind: NameKind::Replica, parent: domain_id, name: replica }, guard) {
            Some(NamedItem::Replica(replica)) => Some(replica),
            _ => None,
        }
    }

    pub(crate) fn tenant<'g>(&self, name: &str, guard: &'g impl papaya::Guard) -> Option<&'g Arc<Tenant>> {
        match self.names.get(&NameRef { kind: NameKind::Tenant, parent: NO_PARENT, name }, guard) {
            Some(NamedItem::Tenant(tenant)) => Some(tenant),
            _ => None,
        }
    }

    pub(crate) fn model<'g>(&self, name: &str, guard: &'g impl papaya::Guard) -> Option<&'g Arc<Model>> {
        match self.names.get(&NameRef { kind: NameKind::Model, parent: NO_PARENT, name }, guard) {
            Some(NamedItem::Model(model)) => Some(model),
            _ => None,
        }
    }

    /// Finds the domain of a tenant and model.
    pub(crate) fn domain<'g>(
        &self,
        tenant: &str,
        model: &str,
        guard: &'g impl papaya::Guard,
    ) -> Option<&'g Arc<Domain>> {
        self.directory(tenant, model, guard).map(|(domain, _)| domain)
    }

    /// Finds a domain and its replicas.
    pub(crate) fn directory<'g>(
        &self,
        tenant: &str,
        model: &str,
        guard: &'g impl papaya::Guard,
    ) -> Option<(&'g Arc<Domain>, &'g Arc<ReplicaDirectory>)> {
        let tenant = self.tenant(tenant, guard)?;
        match self.names.get(&NameRef { kind: NameKind::Domain, parent: tenant.id, name: model }, guard) {
            Some(NamedItem::Domain(domain, directory)) => Some((domain, directory)),
            _ => None,
        }
    }
}

/// Item that a name refers to.
#[derive(Clone)]
pub(crate) enum NamedItem {
    Tenant(Arc<Tenant>),
    Model(Arc<Model>),
    Domain(Arc<Domain>, Arc<ReplicaDirectory>),
    Scope(Arc<Scope>),
    Partition(Arc<Partition>),
    Replica(Arc<Replica>),
}

/// The kind of item that a name refers to.
#[derive(Copy, Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum NameKind {
    Tenant,
    Model,
    Domain,
    Scope,
    Partition,
    Replica,
}

/// Name with its kind and the id of its parent. A tenant is the parent of its domains, a domain of its scopes and
/// replicas, and a scope of its partitions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NameKey {
    pub(crate) kind: NameKind,
    pub(crate) parent: u64,
    pub(crate) name: Arc<str>,
}

/// Borrowed [`NameKey`].
pub(crate) struct NameRef<'a> {
    pub(crate) kind: NameKind,
    pub(crate) parent: u64,
    pub(crate) name: &'a str,
}

impl Hash for NameKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        NameRef { kind: self.kind, parent: self.parent, name: &self.name }.hash(state);
    }
}

impl Hash for NameRef<'_> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        // The kind fits into three bits, so one word holds both.
        state.write_u64((self.parent << 3) | self.kind as u64);
        state.write(self.name.as_bytes());
    }
}

impl Equivalent<NameKey> for NameRef<'_> {
    fn equivalent(&self, key: &NameKey) -> bool {
        self.kind == key.kind && self.parent == key.parent && *self.name == *key.name
    }
}
