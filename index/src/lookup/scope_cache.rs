//! Cache of the last scopes (tenant, model and hash scheme) that a thread has looked up. Gateways mostly name the same
//! few scopes, and a result stays valid until any name is added to or removed from the catalog.

use crate::catalog::directory::ReplicaDirectory;
use crate::catalog::names::{Domain, Partition, Scope};
use crate::catalog::same_name::is_same_name;
use crate::catalog::tables::Tables;
use crate::lookup::request::LookupRequest;
use std::sync::Arc;

/// Scopes that are cached per thread.
const MAX_ENTRIES: usize = 8;

/// Catalog entries that the names of a request lead to.
#[derive(Clone)]
pub(crate) struct ResolvedNames {
    pub(crate) domain: Arc<Domain>,
    pub(crate) directory: Arc<ReplicaDirectory>,
    pub(crate) scope: Arc<Scope>,
    /// `None` if there are no entries for the adapter.
    pub(crate) partition: Option<Arc<Partition>>,
    /// Adapter of the request. It is part of the cache key even if it has no partition.
    adapter: Box<str>,
}

/// Cached scopes, with the tables and the version of the names for which they are valid.
#[derive(Default)]
pub(crate) struct ScopeCache {
    tables_id: u64,
    names_version: u64,
    entries: Vec<ResolvedNames>,
    last_replaced: usize,
}

impl ScopeCache {
    /// Finds the scope of a request; `None` if it doesn't exist.
    #[inline]
    pub(crate) fn find<B>(&mut self, tables: &Tables, request: &LookupRequest<'_, B>) -> Option<&ResolvedNames> {
        // Read before the names, so that a concurrent change invalidates the new entry at the next call.
        let version = tables.names_version();
        if self.tables_id != tables.id || self.names_version != version {
            self.tables_id = tables.id;
            self.names_version = version;
            self.entries.clear();
        }
        let is_match = |names: &ResolvedNames| {
            is_same_name(&names.scope.scheme, request.scheme)
                && is_same_name(&names.adapter, request.adapter)
                && is_same_name(&names.domain.model, request.model)
                && is_same_name(&names.domain.tenant.name, request.tenant)
        };
        let index = match self.entries.iter().position(is_match) {
            Some(index) => index,
            None => self.insert(resolve_names(tables, request)?),
        };
        self.entries.get(index)
    }

    /// Adds an entry, and returns its index. A full cache replaces its entries in turn.
    fn insert(&mut self, names: ResolvedNames) -> usize {
        if self.entries.len() < MAX_ENTRIES {
            self.entries.push(names);
            return self.entries.len() - 1;
        }
        self.last_replaced = (self.last_replaced + 1) % MAX_ENTRIES;
        self.entries[self.last_replaced] = names;
        self.last_replaced
    }
}

/// Finds the scope of a request in the catalog, without the cache.
pub(crate) fn resolve_names<B>(tables: &Tables, request: &LookupRequest<'_, B>) -> Option<ResolvedNames> {
    let guard = tables.names.guard();
    let (domain, directory) = tables.directory(request.tenant, request.model, &guard)?;
    let scope = tables.scope(domain.id, request.scheme, &guard)?;
    let partition = tables.partition(scope.id, request.adapter, &guard);
    Some(ResolvedNames {
        domain: Arc::clone(domain),
        directory: Arc::clone(directory),
        scope: Arc::clone(scope),
        partition: partition.cloned(),
        adapter: request.adapter.into(),
    })
}
