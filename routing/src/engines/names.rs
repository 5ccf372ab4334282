//! The names by which gateways refer to engines: replica ids, URLs and `HOST:PORT`.

use crate::engines::name_set::{NameSet, normalized, url_of_name};
use crate::engines::pool::Replica;
use hashbrown::HashSet;
use prefixd_net::BaseUrl;
use std::hash::Hash;
use xxhash_rust::xxh3::Xxh3Default;

/// A gateway's limits on the engines for one request.
#[derive(Copy, Clone, Debug)]
pub struct EngineNames<'a> {
    /// Engines that must not be chosen.
    pub excluded: &'a [String],
    /// If not empty, the only engines that may be chosen. An unknown URL among them is a candidate too, so these names
    /// must come from the gateway itself, and never from its client.
    pub allowed: &'a [String],
}

impl EngineNames<'_> {
    /// No limits.
    pub const ANY: EngineNames<'static> = EngineNames { excluded: &[], allowed: &[] };

    pub(crate) fn is_empty(&self) -> bool {
        self.excluded.is_empty() && self.allowed.is_empty()
    }

    /// A hash of the allowed names; `None` if all engines are allowed.
    pub(crate) fn allowed_digest(&self) -> Option<u128> {
        (!self.allowed.is_empty()).then(|| {
            let mut hasher = Xxh3Default::new();
            self.allowed.hash(&mut hasher);
            hasher.digest128()
        })
    }
}

/// The ids and addresses of the replicas that are registered or listed.
#[derive(Default)]
pub(crate) struct KnownNames {
    ids: HashSet<String>,
    addresses: HashSet<String>,
}

impl KnownNames {
    pub(crate) fn new<'r>(replicas: impl Iterator<Item = &'r Replica>) -> Self {
        let mut names = Self::default();
        for replica in replicas.filter(|replica| replica.model.is_some() || replica.engine.is_listed()) {
            names.ids.extend(replica.id_as_name().map(str::to_owned));
            names.addresses.extend(replica.addresses().map(str::to_owned));
        }
        names
    }

    /// The URLs among some names that are the name of no replica. `set` has the same names.
    pub(crate) fn unknown_urls(&self, names: &[String], set: &NameSet) -> Vec<BaseUrl> {
        if set.addresses().all(|address| self.addresses.contains(address)) {
            return Vec::new();
        }
        let mut seen = HashSet::new();
        let mut urls = Vec::new();
        for name in names.iter().filter(|name| !self.ids.contains(name.as_str())) {
            let Some(url) = url_of_name(name) else { continue };
            let address = normalized(&url);
            if !self.addresses.contains(&address) && seen.insert(address) {
                urls.push(url);
            }
        }
        urls
    }
}
