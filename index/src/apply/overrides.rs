//! Applies changes of the [engine overrides](crate::overrides).

use crate::apply::Index;
use crate::digest;
use crate::overrides::EngineOverrides;
use std::sync::Arc;

impl Index {
    /// Replaces the overrides if `new` has the next revision.
    pub(crate) fn set_overrides(&mut self, new: &EngineOverrides) {
        if new.may_replace(&self.tables.overrides.load()) {
            self.replace_overrides(new.clone());
        }
    }

    /// Replaces the overrides, and updates the digest.
    pub(crate) fn replace_overrides(&mut self, new: EngineOverrides) {
        self.digest = self.digest.wrapping_add(digest::overrides(&new));
        let old = self.tables.overrides.swap(Arc::new(new));
        self.digest = self.digest.wrapping_sub(digest::overrides(&old));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Command, StampedCommand};
    use crate::overrides::{Action, EngineOverride, MAX_OVERRIDE_BYTES};

    #[test]
    fn only_the_next_revision_is_applied() {
        let mut index = Index::new(1);
        let too_long = "x".repeat(MAX_OVERRIDE_BYTES);
        // The revision and engine of the command, and the engine that is overridden afterwards.
        let steps = [
            (1, "a", "a"),       // first revision
            (1, "b", "a"),       // repeated revision
            (3, "b", "a"),       // skips a revision
            (2, "b", "b"),       // next revision
            (1, "a", "b"),       // older revision
            (3, &too_long, "b"), // next revision, but too large
        ];
        for ((revision, engine, expected), log_index) in steps.into_iter().zip(1..) {
            let row = EngineOverride { tenant: "t".into(), engine: engine.into(), since_us: 0, action: Action::Remove };
            let command = Command::SetEngineOverrides(EngineOverrides { revision, rows: vec![row] });
            index.apply(log_index, &StampedCommand { stamp_us: log_index, command });
            let overrides = index.view().engine_overrides();
            assert_eq!(overrides.rows[0].engine, expected, "step {log_index}");
            assert_eq!(index.digest, digest::overrides(&overrides));
        }
    }
}
