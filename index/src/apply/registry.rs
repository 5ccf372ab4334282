//! Creates tenants, domains, scopes, partitions and replicas with their first entry or stats row, and removes them with
//! the last, so that names can't accumulate.
//!
//! - domain:    (tenant, model)
//! - scope:     (tenant, model, hash scheme)
//! - partition: (tenant, model, hash scheme, adapter)
//!
//! An item's *number* is its index in the writer's arena, and is reused. Its *id* is never reused. Both differ between
//! nodes, and have no influence on results. A function that creates an item returns `None` if the numbers, or the
//! replica slots of the domain, are exhausted.
//!
//! The store refers to a replica by its *slot* in the domain. The `shared` part of an item is visible to readers.
//!
//! A *cleared* replica has lost its name, and is identified by a *clear number* until its *dead* entries are purged.

use crate::apply::Index;
use crate::apply::order::eviction_order::TtlClass;
use crate::apply::order::lazy_heap::LazyHeap;
use crate::apply::order::replica::ReplicaState;
use crate::apply::replica_lists::DomainLists;
use crate::catalog::counter::Counter;
use crate::catalog::directory::ReplicaDirectory;
use crate::catalog::names::{Domain, Model, Partition, Replica, Scope, Tenant};
use crate::catalog::same_name::is_same_name;
use crate::catalog::settings;
use crate::catalog::tables::{NO_PARENT, NameKey, NameKind, NameRef, NamedItem, Tables};
use crate::digest::{self, NameHash};
use crate::limits::RESERVED_TENANT;
use crate::store::RankBy;
use papaya::LocalGuard;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// State of a tenant that only the writer needs.
pub(crate) struct TenantState {
    pub(crate) shared: Arc<Tenant>,
    /// TTL of the tenant's entries and stats.
    pub(crate) ttl: TtlClass,
    /// True if entries are evicted by access count.
    pub(crate) is_lfu: bool,
    /// Count of the tenant's domains.
    domains: u32,
    /// Replicas with visible entries or stats, counted once for each model.
    pub(crate) replicas: u32,
    /// Memory of the tenant's replicas and partitions.
    pub(crate) name_bytes: u64,
    /// True if the tenant's size in `Index::tenant_sizes` is outdated.
    pub(crate) is_resized: bool,
    /// Slabs ordered by their oldest prefix. Only kept while the tenant has a quota, from the first time it is
    /// exceeded.
    pub(crate) prefix_order: Option<LazyHeap>,
    /// Clear numbers of cleared replicas that still have entries.
    pub(crate) cleared: BTreeSet<u64>,
}

impl TenantState {
    /// Returns the order in which the cap evicts the entries of this tenant.
    pub(crate) fn rank_by(&self) -> RankBy {
        if self.is_lfu { RankBy::Accesses } else { RankBy::Age }
    }
}

/// State of a (tenant, model) that only the writer needs.
pub(crate) struct DomainState {
    pub(crate) id: u64,
    /// Number of the tenant.
    pub(crate) tenant: u32,
    pub(crate) directory: Arc<ReplicaDirectory>,
    /// Counts of the model over all tenants; `None` for the reserved tenant.
    pub(crate) model: Option<Arc<Model>>,
    /// Count of the replicas, including cleared ones.
    replicas: u32,
    /// Partitions with entries, including dead ones.
    pub(crate) partitions: u32,
    /// Number of the replica in each slot. A free slot keeps the number of its last replica.
    pub(crate) slots: Vec<u32>,
    pub(crate) free_slots: Vec<u32>,
    pub(crate) unpublished: DomainLists,
}

/// State of a (tenant, model, hash scheme) that only the writer needs.
pub(crate) struct ScopeState {
    pub(crate) shared: Arc<Scope>,
    domain_id: u64,
    /// Count of the scope's partitions.
    partitions: u32,
    /// The next value of `Scope::serving`, if it has changed since it was last published.
    pub(crate) unpublished_serving: Option<Vec<Arc<Replica>>>,
}

/// State of a (tenant, model, hash scheme, adapter) that only the writer needs.
pub(crate) struct PartitionState {
    pub(crate) shared: Arc<Partition>,
    /// Number of the scope.
    pub(crate) scope: u32,
    /// Hash of hash scheme and adapter for digests.
    pub(crate) name_hash: NameHash,
    /// Entries, including dead ones.
    pub(crate) entries: u64,
}

/// Maximum number of replica slots in a domain, including those that are about to become free.
const MAX_REPLICA_SLOTS: u32 = 1 << crate::store::REPLICA_SLOT_BITS;

/// Access to the shared tables. The guard keeps references into the table of names valid.
pub(crate) struct CatalogGuard<'t> {
    pub(crate) tables: &'t Tables,
    pub(crate) names: LocalGuard<'t>,
}

impl<'t> CatalogGuard<'t> {
    pub(crate) fn new(tables: &'t Tables) -> Self {
        Self { tables, names: tables.names.guard() }
    }

    fn add_name(&self, kind: NameKind, parent: u64, name: &Arc<str>, item: NamedItem) {
        self.tables.names.insert(NameKey { kind, parent, name: Arc::clone(name) }, item, &self.names);
        self.tables.record_name_change(kind);
    }

    fn remove_name(&self, kind: NameKind, parent: u64, name: &str) {
        self.tables.names.remove(&NameRef { kind, parent, name }, &self.names);
        self.tables.record_name_change(kind);
    }
}

/// Finds the counts of a model over all tenants, or creates them.
fn ensure_model(guard: &CatalogGuard<'_>, name: &str) -> Arc<Model> {
    if let Some(model) = guard.tables.model(name, &guard.names) {
        return Arc::clone(model);
    }
    let model = Arc::new(Model { name: name.into(), domains: Counter::default(), prefixes: Counter::default() });
    guard.add_name(NameKind::Model, NO_PARENT, &model.name, NamedItem::Model(Arc::clone(&model)));
    model
}

impl Index {
    /// Finds a replica that isn't cleared.
    pub(crate) fn find_replica(
        &self,
        guard: &CatalogGuard<'_>,
        tenant: &str,
        model: &str,
        name: &str,
    ) -> Option<Arc<Replica>> {
        if let Some(last) = &self.last_replica
            && last.has_names(tenant, model, name)
        {
            return Some(Arc::clone(last));
        }
        let domain = guard.tables.domain(tenant, model, &guard.names)?;
        guard.tables.replica(domain.id, name, &guard.names).cloned()
    }

    /// Finds a replica or creates it. The caller must add entries or stats to a new one.
    pub(crate) fn ensure_replica(
        &mut self,
        guard: &CatalogGuard<'_>,
        tenant: &str,
        model: &str,
        name: &str,
    ) -> Option<Arc<Replica>> {
        if let Some(replica) = self.find_replica(guard, tenant, model, name) {
            self.last_replica = Some(Arc::clone(&replica));
            return Some(replica);
        }
        let replica = self.create_replica(guard, tenant, model, name)?;
        guard.add_name(NameKind::Replica, replica.domain.id, &replica.name, NamedItem::Replica(Arc::clone(&replica)));
        self.fill_slot(&replica);
        self.totals.replicas += 1;
        self.tenants[replica.domain.tenant.number].replicas += 1;
        self.hide_if_inactive(&replica);
        Some(replica)
    }

    /// Creates a replica that can't be found by its name.
    pub(crate) fn create_replica(
        &mut self,
        guard: &CatalogGuard<'_>,
        tenant: &str,
        model: &str,
        name: &str,
    ) -> Option<Arc<Replica>> {
        let number = self.replicas.next_number()?;
        let domain = self.ensure_domain(guard, tenant, model)?;
        let slot = self.assign_slot(domain.number, number)?;
        let replica = Arc::new(Replica {
            number,
            slot,
            domain: Arc::clone(&domain),
            name: name.into(),
            is_cleared: false.into(),
            entries: Counter::default(),
            logged_stats: None.into(),
            logged_pressure: Default::default(),
            live_stats: Default::default(),
        });
        let name_hash = digest::replica(tenant, model, name);
        let rank_by = self.tenants[domain.tenant.number].rank_by();
        self.replicas.insert(ReplicaState::new(Arc::clone(&replica), name_hash, rank_by))?;
        self.domains[domain.number].replicas += 1;
        self.add_name_bytes(domain.tenant.number, replica.counted_bytes());
        Some(replica)
    }

    /// Assigns a replica slot: the number by which spans refer to the replica.
    fn assign_slot(&mut self, domain_number: u32, replica_number: u32) -> Option<u32> {
        self.limit_removed_slots();
        self.reclaim_slots();
        let domain = &mut self.domains[domain_number];
        if let Some(slot) = domain.free_slots.pop() {
            domain.slots[slot as usize] = replica_number;
            return Some(slot);
        }
        let slot = u32::try_from(domain.slots.len()).ok().filter(|&slot| slot < MAX_REPLICA_SLOTS)?;
        domain.slots.push(replica_number);
        Some(slot)
    }

    /// Returns the replica that a span of this domain refers to.
    pub(crate) fn replica_in_slot(&self, domain: &Domain, slot: u32) -> Option<&ReplicaState> {
        let number = *self.domains.get(domain.number)?.slots.get(slot as usize)?;
        self.replicas.get(number)
    }

    /// Returns the partition of a slab, or `None` if the slab doesn't exist.
    pub(crate) fn partition_of_slab(&self, slab: u32) -> Option<&Arc<Partition>> {
        let number = self.store.partition_number(slab)?;
        Some(&self.partitions.get(number)?.shared)
    }

    /// Replica number in each slot, by domain id.
    pub(crate) fn replica_slots(&self) -> BTreeMap<u64, Vec<u32>> {
        self.domains.iter().map(|(_, domain)| (domain.id, domain.slots.clone())).collect()
    }

    fn ensure_domain(&mut self, guard: &CatalogGuard<'_>, tenant: &str, model: &str) -> Option<Arc<Domain>> {
        if let Some(domain) = guard.tables.domain(tenant, model, &guard.names) {
            return Some(Arc::clone(domain));
        }
        let number = self.domains.next_number()?;
        let tenant = self.ensure_tenant(guard, tenant)?;
        let model_counts = (!tenant.is_reserved).then(|| ensure_model(guard, model));
        let model = match &model_counts {
            Some(counts) => Arc::clone(&counts.name),
            None => model.into(),
        };
        let domain = Arc::new(Domain {
            id: self.new_id(),
            number,
            tenant: Arc::clone(&tenant),
            model,
            entries: Counter::default(),
            prefixes: Counter::default(),
        });
        let directory = Arc::new(ReplicaDirectory::default());
        let item = NamedItem::Domain(Arc::clone(&domain), Arc::clone(&directory));
        guard.add_name(NameKind::Domain, tenant.id, &domain.model, item);
        if let Some(model_counts) = &model_counts {
            model_counts.domains.add(1);
        }
        self.domains.insert(DomainState {
            id: domain.id,
            tenant: tenant.number,
            directory,
            model: model_counts,
            replicas: 0,
            partitions: 0,
            slots: Vec::new(),
            free_slots: Vec::new(),
            unpublished: DomainLists::default(),
        })?;
        self.tenants[tenant.number].domains += 1;
        Some(domain)
    }

    fn ensure_tenant(&mut self, guard: &CatalogGuard<'_>, name: &str) -> Option<Arc<Tenant>> {
        if let Some(tenant) = guard.tables.tenant(name, &guard.names) {
            return Some(Arc::clone(tenant));
        }
        let number = self.tenants.next_number()?;
        let tenant = Arc::new(Tenant {
            id: self.new_id(),
            number,
            name: name.into(),
            is_reserved: name == RESERVED_TENANT,
            entries: Counter::default(),
            prefixes: Counter::default(),
            evicted_entries: Counter::default(),
        });
        self.tenants.insert(TenantState {
            shared: Arc::clone(&tenant),
            ttl: TtlClass::of(&self.policies, name),
            is_lfu: settings::is_lfu(&self.policies, name),
            domains: 0,
            replicas: 0,
            name_bytes: 0,
            is_resized: false,
            prefix_order: None,
            cleared: BTreeSet::new(),
        })?;
        guard.add_name(NameKind::Tenant, NO_PARENT, &tenant.name, NamedItem::Tenant(Arc::clone(&tenant)));
        Some(tenant)
    }

    /// Finds a partition or creates it, and caches the result. The caller must add an entry to a new one.
    pub(crate) fn ensure_partition(
        &mut self,
        guard: &CatalogGuard<'_>,
        domain: &Arc<Domain>,
        scheme: &str,
        adapter: &str,
    ) -> Option<Arc<Partition>> {
        if let Some(last) = &self.last_partition
            && Arc::ptr_eq(&last.domain, domain)
            && is_same_name(&last.scheme, scheme)
            && is_same_name(&last.adapter, adapter)
        {
            return Some(Arc::clone(last));
        }
        let partition = self.ensure_partition_uncached(guard, domain, scheme, adapter)?;
        self.last_partition = Some(Arc::clone(&partition));
        Some(partition)
    }

    fn ensure_partition_uncached(
        &mut self,
        guard: &CatalogGuard<'_>,
        domain: &Arc<Domain>,
        scheme: &str,
        adapter: &str,
    ) -> Option<Arc<Partition>> {
        let scope = match guard.tables.scope(domain.id, scheme, &guard.names) {
            Some(scope) => Arc::clone(scope),
            None => self.create_scope(guard, domain, scheme)?,
        };
        if let Some(partition) = guard.tables.partition(scope.id, adapter, &guard.names) {
            return Some(Arc::clone(partition));
        }
        let number = self.partitions.next_number()?;
        let partition = Arc::new(Partition {
            id: self.new_id(),
            number,
            domain: Arc::clone(domain),
            scheme: Arc::clone(&scope.scheme),
            adapter: adapter.into(),
        });
        guard.add_name(NameKind::Partition, scope.id, &partition.adapter, NamedItem::Partition(Arc::clone(&partition)));
        self.partitions.insert(PartitionState {
            shared: Arc::clone(&partition),
            scope: scope.number,
            name_hash: digest::partition(scheme, adapter),
            entries: 0,
        })?;
        self.add_name_bytes(domain.tenant.number, partition.counted_bytes());
        self.scopes[scope.number].partitions += 1;
        self.domains[domain.number].partitions += 1;
        Some(partition)
    }

    fn create_scope(&mut self, guard: &CatalogGuard<'_>, domain: &Domain, scheme: &str) -> Option<Arc<Scope>> {
        let number = self.scopes.next_number()?;
        let scope = Arc::new(Scope::new(self.new_id(), number, scheme));
        guard.add_name(NameKind::Scope, domain.id, &scope.scheme, NamedItem::Scope(Arc::clone(&scope)));
        self.scopes.insert(ScopeState {
            shared: Arc::clone(&scope),
            domain_id: domain.id,
            partitions: 0,
            unpublished_serving: None,
        })?;
        Some(scope)
    }

    /// Removes an empty partition. Also removes its scope if no other partition is left.
    pub(crate) fn remove_partition(&mut self, guard: &CatalogGuard<'_>, number: u32) {
        let Some(partition) = self.partitions.remove(number) else { return };
        self.last_partition = None;
        self.remove_name_bytes(partition.shared.domain.tenant.number, partition.shared.counted_bytes());
        if let Some(domain) = self.domains.get_mut(partition.shared.domain.number) {
            domain.partitions -= 1;
        }
        let scope = &mut self.scopes[partition.scope];
        guard.remove_name(NameKind::Partition, scope.shared.id, &partition.shared.adapter);
        scope.partitions -= 1;
        if scope.partitions == 0 {
            guard.remove_name(NameKind::Scope, scope.domain_id, &scope.shared.scheme);
            self.scopes.remove(partition.scope);
        }
    }

    /// Removes the name of a replica that is empty or being cleared, so that it can no longer be found.
    pub(crate) fn remove_replica_name(&mut self, guard: &CatalogGuard<'_>, replica: &Arc<Replica>) {
        self.last_replica = None;
        guard.remove_name(NameKind::Replica, replica.domain.id, &replica.name);
        self.empty_slot(replica);
        self.totals.replicas -= 1;
        self.tenants[replica.domain.tenant.number].replicas -= 1;
    }

    /// Removes a replica that has lost its name, entries and stats, and its domain and tenant if they become empty.
    pub(crate) fn remove_replica(&mut self, guard: &CatalogGuard<'_>, number: u32) {
        let Some(replica) = self.replicas.remove(number) else { return };
        let domain = &replica.shared.domain;
        self.schedule_slot_reuse(&replica.shared);
        self.remove_name_bytes(domain.tenant.number, replica.shared.counted_bytes());
        self.domains[domain.number].replicas -= 1;
        if self.domains[domain.number].replicas == 0 {
            self.remove_domain(guard, domain);
        }
    }

    fn remove_domain(&mut self, guard: &CatalogGuard<'_>, domain: &Domain) {
        let tenant = &domain.tenant;
        guard.remove_name(NameKind::Domain, tenant.id, &domain.model);
        if let Some(model) = &self.domains[domain.number].model {
            model.domains.sub(1);
            if model.domains.get() == 0 {
                guard.remove_name(NameKind::Model, NO_PARENT, &domain.model);
            }
        }
        self.domains.remove(domain.number);
        self.tenants[tenant.number].domains -= 1;
        if self.tenants[tenant.number].domains == 0 {
            guard.remove_name(NameKind::Tenant, NO_PARENT, &tenant.name);
            self.tenant_sizes.remove(tenant.number);
            self.tenants.remove(tenant.number);
        }
    }

    fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }
}
