//! The members of a pool by the names of their models and adapters, so that a request reads only its model's replicas.
//!
//! Only a tenant with many replicas has directories. They are built on demand, and last until its pools are refreshed.

use crate::engines::filter::{self, Replicas, Serving};
use crate::engines::name_set::NameSet;
use hashbrown::HashMap;
use prefixd_kinds::Kind;
use std::sync::{Arc, OnceLock};

/// The models of one pool.
#[derive(Default)]
pub(crate) struct ModelDirectory {
    /// Has the names that some member lists. An engine may accept further spellings.
    models: HashMap<String, Entry>,
    /// All members, and each of their kinds once.
    members: Replicas,
    kinds: Vec<Kind>,
    /// The members whose models are unknown, and the number of the others.
    unknown: Replicas,
    known_count: usize,
    /// True if the node can only learn the models of a member with the key of a client.
    pub(crate) needs_key_for_models: bool,
    /// See [`ModelDirectory::fallback`].
    fallback_without_model: OnceLock<Arc<Fallback>>,
}

#[derive(Default)]
struct Entry {
    members: Replicas,
    replicas: OnceLock<Option<ModelReplicas>>,
    fallback: OnceLock<Arc<Fallback>>,
}

/// The replicas that serve one name.
pub(crate) struct ModelReplicas {
    pub(crate) serving: Serving,
    /// Their positions by each id and address.
    by_name: OnceLock<HashMap<String, Vec<usize>>>,
}

/// The replicas among which a gateway chooses while no node answers.
#[derive(Default)]
pub(crate) struct Fallback {
    pub(crate) replicas: Replicas,
    /// A hash of their ids, URLs and ranks, in any order; 0 only if there are none.
    pub(crate) version: u64,
}

impl ModelDirectory {
    pub(crate) fn new(members: Replicas) -> Self {
        let mut directory = Self { members: members.clone(), ..Self::default() };
        for replica in members {
            let kind = replica.engine.kind();
            if !directory.kinds.contains(&kind) {
                directory.kinds.push(kind);
            }
            directory.needs_key_for_models |= replica.needs_key_for_models();
            let Some(names) = replica.listed_names() else {
                directory.unknown.push(replica);
                continue;
            };
            directory.known_count += 1;
            for name in names {
                directory.models.entry(name).or_default().members.push(Arc::clone(&replica));
            }
        }
        directory
    }

    /// The result of [`filter::serving`] for the whole pool; `None` if no member lists the name, or serves it.
    pub(crate) fn replicas(&self, model: &str) -> Option<&ModelReplicas> {
        let entry = self.models.get(model)?;
        let find = || {
            let is_only_model = entry.members.len() == self.known_count;
            let unknown = if is_only_model { &self.unknown[..] } else { &[] };
            let serving = if self.kinds.iter().any(|kind| kind.may_respell(model)) {
                filter::serving(&self.members, model)?
            } else {
                filter::serving(&[&entry.members, unknown].concat(), model)?
            };
            Some(ModelReplicas { serving, by_name: OnceLock::new() })
        };
        entry.replicas.get_or_init(find).as_ref()
    }

    /// Returns the fallback for a model, or for the empty name. Calls `find` at most once if the name is listed.
    pub(crate) fn fallback(&self, model: &str, find: impl FnOnce() -> Arc<Fallback>) -> Arc<Fallback> {
        match self.models.get(model) {
            _ if model.is_empty() => Arc::clone(self.fallback_without_model.get_or_init(find)),
            Some(entry) => Arc::clone(entry.fallback.get_or_init(find)),
            None => find(),
        }
    }
}

impl ModelReplicas {
    /// The replicas that may have one of these names.
    pub(crate) fn named(&self, names: &NameSet) -> Serving {
        let Serving { replicas, model, is_adapter } = &self.serving;
        let by_name = self.by_name.get_or_init(|| {
            let mut by_name: HashMap<String, Vec<usize>> = HashMap::new();
            for (position, replica) in replicas.iter().enumerate() {
                for name in replica.id_as_name().into_iter().chain(replica.addresses()) {
                    by_name.entry_ref(name).or_default().push(position);
                }
            }
            by_name
        });
        let mut positions: Vec<usize> = names.iter().filter_map(|name| by_name.get(name)).flatten().copied().collect();
        positions.sort_unstable();
        positions.dedup();
        let replicas = positions.into_iter().map(|position| Arc::clone(&replicas[position])).collect();
        Serving { replicas, model: model.clone(), is_adapter: *is_adapter }
    }
}
