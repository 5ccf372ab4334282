//! The further names under which engines serve their models, according to their heartbeats.

use crate::catalog::engines::EngineCatalog;
use std::collections::{BTreeMap, BTreeSet};

/// The registered models by tenant and further name. It may list a model whose engines no longer have the name.
#[derive(Default)]
pub(crate) struct OtherNames(BTreeMap<String, BTreeMap<String, BTreeSet<String>>>);

impl OtherNames {
    pub(crate) fn of(engines: &EngineCatalog) -> Self {
        let mut all = Self::default();
        for engine in engines.iter() {
            let Some(heartbeat) = engine.heartbeat.load_full() else { continue };
            for name in &heartbeat.other_names {
                let of_tenant = all.0.entry(engine.id().tenant.clone()).or_default();
                of_tenant.entry(name.clone()).or_default().insert(engine.id().model.clone());
            }
        }
        all
    }

    pub(crate) fn models(&self, tenant: &str, name: &str) -> impl Iterator<Item = &String> {
        self.0.get(tenant).and_then(|names| names.get(name)).into_iter().flatten()
    }
}
