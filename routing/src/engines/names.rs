//! The names by which gateways refer to engines: replica ids, URLs and `HOST:PORT`.

use crate::engines::name_set::{NameSet, normalized, url_of_name};
use crate::engines::pool::Replica;
use prefixd_net::BaseUrl;
use std::collections::HashSet;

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

    /// Returns a test for the replicas that may be chosen.
    pub(crate) fn filter(&self) -> impl Fn(&Replica) -> bool + use<> {
        let excluded: NameSet = self.excluded.iter().map(String::as_str).collect();
        let allowed: NameSet = self.allowed.iter().map(String::as_str).collect();
        move |replica| {
            let is_excluded = excluded.has_id(&replica.id) || replica.is_in(&excluded);
            !is_excluded && (allowed.is_empty() || replica.is_in(&allowed))
        }
    }

    /// The allowed URLs that are the name of none of these replicas.
    pub(crate) fn unknown_urls<'r>(&self, replicas: impl Iterator<Item = &'r Replica>) -> Vec<BaseUrl> {
        if self.allowed.is_empty() {
            return Vec::new();
        }
        let mut ids = HashSet::new();
        let mut addresses = HashSet::new();
        for replica in replicas {
            ids.extend(replica.id_as_name());
            addresses.extend(replica.addresses());
        }
        let mut seen = HashSet::new();
        let mut urls = Vec::new();
        for name in self.allowed.iter().filter(|name| !ids.contains(name.as_str())) {
            let Some(url) = url_of_name(name) else { continue };
            let address = normalized(&url);
            if !addresses.contains(address.as_str()) && seen.insert(address) {
                urls.push(url);
            }
        }
        urls
    }
}
