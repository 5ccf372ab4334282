//! Compares the tokenizers of the nodes, for the models that have engines.

use prefixd_raft::producer_names::{list, shorten};
use prefixd_tokenizer::LocalModels;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The tokenizers of one node, by the name of their model.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct NodeTokenizers {
    digests: BTreeMap<String, u64>,
    /// Why the latest files couldn't be loaded.
    errors: BTreeMap<String, String>,
}

impl NodeTokenizers {
    pub(crate) fn of(models: &LocalModels) -> Self {
        Self {
            digests: models.names().filter_map(|name| Some((name.to_owned(), models.get(name)?.digest()))).collect(),
            errors: models.errors().map(|(name, error)| (name.to_owned(), error.to_owned())).collect(),
        }
    }
}

/// Names the `models` that lack a tokenizer, or whose files differ between `nodes`. A cluster without any tokenizer gets
/// a notice only if it `needs_tokens`.
pub(crate) fn notices(models: &BTreeSet<String>, nodes: &[(&str, &NodeTokenizers)], needs_tokens: bool) -> Vec<String> {
    let mut notices = Vec::new();
    let mut lacking = Vec::new();
    for model in models {
        let mut versions: BTreeMap<Option<u64>, Vec<&str>> = BTreeMap::new();
        for (node, tokenizers) in nodes {
            versions.entry(tokenizers.digests.get(model).copied()).or_default().push(node);
        }
        let name = shorten(model);
        if let Some((node, error)) = nodes.iter().find_map(|(node, all)| Some((node, all.errors.get(model)?))) {
            notices.push(format!("The node {node} can't load the tokenizer files of {name}: {error}."));
        } else if versions.len() > 1 {
            let describe = |(digest, nodes): (&Option<u64>, &Vec<&str>)| {
                format!(
                    "{} on {}",
                    digest.map_or("none".to_owned(), |digest| format!("{digest:016x}")),
                    nodes.join(", ")
                )
            };
            let versions = Vec::from_iter(versions.iter().map(describe)).join("; ");
            notices.push(format!("The tokenizer files of {name} differ between the nodes: {versions}."));
        } else if versions.contains_key(&None) {
            lacking.push(name);
        }
    }
    if !lacking.is_empty() && (needs_tokens || nodes.iter().any(|(_, all)| !all.digests.is_empty())) {
        let names = list(&lacking, ToString::to_string);
        notices.push(format!("The nodes have no tokenizer for {names}. Add the files to --tokenizer-models-dir."));
    }
    notices
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_the_models_whose_files_differ_or_are_missing() {
        let node = |digests: &[(&str, u64)]| NodeTokenizers {
            digests: digests.iter().map(|(name, digest)| (name.to_string(), *digest)).collect(),
            errors: BTreeMap::new(),
        };
        let (first, second) = (node(&[("a", 1), ("b", 1), ("c", 1)]), node(&[("a", 1), ("b", 2), ("unused", 1)]));
        let models = ["a", "b", "c", "d"].map(String::from).into();
        let found = notices(&models, &[("n0", &first), ("n1", &second)], false);
        assert_eq!(found.len(), 3, "{found:?}");
        assert!(found[0].contains("of b differ") && found[1].contains("none on n1") && found[2].contains("for d."));
        let counts = [false, true].map(|needs_tokens| notices(&models, &[("n0", &node(&[]))], needs_tokens).len());
        assert_eq!(counts, [0, 1]);
    }
}
