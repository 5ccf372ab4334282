//! Keeps reloaded pools from leaving a model without an engine.

use crate::engines::config::{DefinedPools, EngineConfig};
use crate::engines::discovery::{Directories, Discovered, DiscoveredPools};
use crate::engines::dns::Hosts;
use crate::engines::engine::Engine;
use crate::engines::health::Condition;
use crate::engines::probe::{NoModels, Probe};
use crate::engines::service::Service;
use crate::engines::tenant::Tenant;
use crate::pick::Role;
use futures::StreamExt;
use prefixd_index::overrides::{Action, EngineOverride};
use prefixd_kinds::Kind;
use prefixd_net::BaseUrl;
use std::collections::BTreeSet;

/// Engines that are asked at a time.
const CONCURRENCY: usize = 16;

/// A model or an adapter; `None` stands for the unknown model of an engine that lists it only to its clients.
type Model = Option<String>;

/// Compares the engines that a tenant has with those that it would have.
pub(super) struct Replacement<'a> {
    pub(super) tenant: &'a Tenant,
    pub(super) config: &'a EngineConfig,
    /// The overrides of the tenant.
    pub(super) overrides: Vec<&'a EngineOverride>,
    /// The Authorization header that new engines would get.
    pub(super) key: Option<&'a str>,
}

impl Replacement<'_> {
    /// Checks that these pools and the added engines serve every model that the listed engines serve now, and that each
    /// working pool that remains has a working engine.
    pub(super) async fn check(&self, pools: &DefinedPools) -> Result<(), String> {
        let discovered = self.discover(pools).await;
        let mut models = BTreeSet::new();
        for (name, replicas) in &self.tenant.pools().defined {
            let mut served = Vec::new();
            for replica in replicas {
                if replica.engine.is_listed() && replica.role != Role::Prefill {
                    served.extend(served_models(&replica.engine));
                }
            }
            if !served.is_empty()
                && let Some(members) = discovered.get(name)
            {
                self.find([None].into(), members.iter().collect(), &format!("the pool {name}")).await?;
            }
            models.extend(served);
        }
        self.find(models, discovered.values().flatten().collect(), "the model").await
    }

    /// Asks engines until each model is served. `unnamed` describes a model without a name.
    async fn find(&self, mut missing: BTreeSet<Model>, engines: Vec<&Discovered>, unnamed: &str) -> Result<(), String> {
        let questions: Vec<_> = engines.into_iter().map(|found| self.models_of(found)).collect();
        let mut answers = futures::stream::iter(questions).buffer_unordered(CONCURRENCY);
        while let Some(model) = missing.last() {
            let Some(served) = answers.next().await else {
                let model = model.as_ref().map_or(unnamed.to_owned(), |name| format!("{name:?}"));
                return Err(format!(
                    "engines: no healthy engine would serve {model}. The file applies as soon as a new engine does, or \
                     once the current engines are stopped or removed with `prefixd ctl engine remove --force`"
                ));
            };
            let may_serve =
                |model: &Model| served.iter().any(|other| other == model || other.is_none() || model.is_none());
            missing.retain(|model| !may_serve(model));
        }
        Ok(())
    }

    async fn discover(&self, pools: &DefinedPools) -> DiscoveredPools {
        let hosts = Hosts::default();
        let find = || {
            let directories = Directories { hosts: &hosts, pods: &self.config.pods };
            let mut discovered = directories.configured(pools);
            directories.add(&self.overrides, &mut discovered);
            discovered
        };
        // The first search registers the host names.
        find();
        hosts.resolve().await;
        find()
    }

    /// True for a prefill engine, unless it answers now. Such an engine still does if no other engine remains.
    fn is_only_for_prefills(&self, found: &Discovered) -> bool {
        let answers_now = || {
            self.tenant.pools().all().any(|one| one.engine.address == Some(found.address) && one.role != Role::Prefill)
        };
        found.role.is_some_and(|assigned| assigned.role == Role::Prefill) && !answers_now()
    }

    /// The models whose requests an engine would answer.
    async fn models_of(&self, found: &Discovered) -> Vec<Model> {
        let names = [found.url.to_string(), BaseUrl::from(found.address).to_string()];
        let ends_service = |row: &&EngineOverride| {
            names.contains(&row.engine) && matches!(row.action, Action::Drain { .. } | Action::Remove)
        };
        if self.is_only_for_prefills(found) || self.overrides.iter().any(ends_service) {
            return Vec::new();
        }
        let url = found.url.at(found.address);
        if let Some(known) =
            self.tenant.inventory.engines().iter().find(|one| one.is_listed() && one.url.as_ref() == Some(&url))
        {
            return served_models(known);
        }
        // An added engine is unknown if its address isn't allowed, and must not get the key.
        if found.is_added {
            return Vec::new();
        }
        let probe = Probe { client: &self.tenant.client, url: &url, authorization: self.key };
        let (kind, models) = match probe.models().await {
            Ok(listed) => (Kind::of_models(&listed), listed.into_iter().map(|model| Some(model.id)).collect()),
            Err(NoModels::NeedsKey) if self.key.is_none() && !self.config.separates_tenants => (None, vec![None]),
            Err(_) => return Vec::new(),
        };
        if probe.health(kind.unwrap_or_default()).await == Condition::Healthy { models } else { Vec::new() }
    }
}

fn served_models(engine: &Engine) -> Vec<Model> {
    let refuses_key = engine.needs_key() && engine.key().is_some();
    if engine.service() != Service::Active || engine.condition() != Condition::Healthy || refuses_key {
        return Vec::new();
    }
    match engine.model_names() {
        Some(names) => names.into_iter().map(Some).collect(),
        None if engine.needs_key() => vec![None],
        None => Vec::new(),
    }
}
