//! Selects the models that have their own `model` label. A model that has left the index keeps its label while there is
//! room, so that its series drops to 0 instead of disappearing.

use crate::metrics::MAX_LABEL_VALUES;
use prefixd_index::View;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A model and its number of distinct prefixes.
#[derive(Debug, PartialEq)]
pub(super) struct ModelPrefixes {
    pub(super) model: Arc<str>,
    pub(super) prefixes: u64,
}

/// Returns all models of the index.
pub(super) fn read_models(view: &View) -> Vec<ModelPrefixes> {
    view.prefixes_by_model().into_iter().map(|(model, prefixes)| ModelPrefixes { model, prefixes }).collect()
}

/// Models that have a label.
#[derive(Debug, Default)]
pub(super) struct ModelLabels {
    models: BTreeMap<Arc<str>, ModelLabel>,
    /// Number of scrapes so far, which serves as the clock.
    scrapes: u64,
}

#[derive(Debug)]
struct ModelLabel {
    prefixes: u64,
    /// Last scrape at which the index held the model.
    last_seen: u64,
}

impl ModelLabels {
    /// Updates the labels with the models in the index. Above the limit, removes the models that
    /// have been absent longest, and then those with the fewest prefixes.
    pub(super) fn update(&mut self, prefixes_by_model: &[ModelPrefixes]) {
        self.scrapes += 1;
        for label in self.models.values_mut() {
            label.prefixes = 0;
        }
        for ModelPrefixes { model, prefixes } in prefixes_by_model {
            self.models.insert(model.clone(), ModelLabel { prefixes: *prefixes, last_seen: self.scrapes });
        }
        let excess = self.models.len().saturating_sub(MAX_LABEL_VALUES);
        if excess > 0 {
            let mut ranked = Vec::from_iter(std::mem::take(&mut self.models));
            ranked.sort_by_key(|(_, label)| (label.last_seen, label.prefixes));
            self.models.extend(ranked.into_iter().skip(excess));
        }
    }

    /// Models with their numbers of distinct prefixes, sorted by name.
    pub(super) fn listed(&self) -> Vec<ModelPrefixes> {
        self.models
            .iter()
            .map(|(model, label)| ModelPrefixes { model: model.clone(), prefixes: label.prefixes })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(model: &str, prefixes: u64) -> ModelPrefixes {
        ModelPrefixes { model: model.into(), prefixes }
    }

    fn held(range: std::ops::Range<u32>) -> Vec<ModelPrefixes> {
        range.map(|i| row(&format!("m{i:04}"), u64::from(i) + 1)).collect()
    }

    #[test]
    fn a_model_that_left_the_index_stays_listed_at_0() {
        let mut labels = ModelLabels::default();
        labels.update(&held(0..2));
        labels.update(&held(1..2));
        assert_eq!(labels.listed(), [row("m0000", 0), row("m0001", 2)]);
    }

    #[test]
    fn removes_models_that_left_the_index_first() {
        let mut labels = ModelLabels::default();
        labels.update(&held(0..10));
        labels.update(&held(10..20));
        labels.update(&held(20..1_005));
        let listed = labels.listed();
        assert_eq!(listed.len(), MAX_LABEL_VALUES);
        assert_eq!(listed[0], row("m0005", 0));
        labels.update(&held(0..3_000));
        assert_eq!(labels.listed().len(), MAX_LABEL_VALUES);
    }
}
