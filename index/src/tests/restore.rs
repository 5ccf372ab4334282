//! Restores of random states into other random states.

use crate::command::{ClusterMeta, Command, StampedCommand};
use crate::engine::ReplicaId;
use crate::policy::PolicySet;
use crate::restore::{RestoreAction, RestoreStep};
use crate::tests::commands::CommandGenerator;
use crate::tests::model::PROBE;
use crate::{CacheChange, ChangeKind, ChangedPrefix, Index, SnapshotLoader, SnapshotRecord};
use prefixd_test_seeds::{scaled, seeds};
use std::collections::BTreeSet;

/// Replica, hash scheme, adapter and hash.
type Entries = BTreeSet<(ReplicaId, String, String, Vec<u8>)>;

fn apply(index: &mut Index, stamp_us: u64, command: Command) -> Vec<CacheChange> {
    index.apply(index.applied_index() + 1, &StampedCommand { stamp_us, command });
    index.take_changes().sorted()
}

fn random_index(generator: &mut CommandGenerator) -> Index {
    let mut index = Index::new(1);
    for _ in 0..60 {
        let command = generator.command();
        apply(&mut index, generator.now, command);
    }
    index
}

fn records(index: &mut Index) -> Vec<SnapshotRecord> {
    index.begin_snapshot();
    let mut records = Vec::new();
    while let Ok(slice) = index.snapshot_slice(16) {
        records.extend(slice.records);
    }
    records
}

fn reloaded(index: &mut Index) -> Index {
    let mut loader = SnapshotLoader::new(2);
    records(index).into_iter().for_each(|record| loader.push(record).unwrap());
    loader.finish(index.applied_index(), index.digest()).unwrap()
}

fn entries(index: &mut Index) -> Entries {
    let mut entries = Entries::new();
    for record in records(index) {
        let SnapshotRecord::Entries(page) = record else { continue };
        let walked = page.for_each_entry(|entry| {
            let name = entry.replica.clone();
            if name.cleared.is_none() && name.tenant != PROBE {
                let id = ReplicaId { tenant: name.tenant, model: name.model, replica: name.replica };
                entries.insert((
                    id,
                    entry.partition.scheme.clone(),
                    entry.partition.adapter.clone(),
                    entry.hash.to_vec(),
                ));
            }
            Ok(())
        });
        walked.unwrap();
    }
    entries
}

/// Updates the copy that a watcher keeps.
fn watch(copy: &mut Entries, changes: Vec<CacheChange>) {
    for CacheChange { kind, tenant, model, replica, prefix } in changes {
        let id = ReplicaId { tenant: tenant.to_string(), model: model.to_string(), replica: replica.to_string() };
        let ChangedPrefix { scheme, adapter, hash } = prefix.unwrap_or_default();
        let entry = (id, scheme.to_string(), adapter.to_string(), hash.to_vec());
        match kind {
            ChangeKind::Cleared => copy.retain(|held| held.0 != entry.0),
            ChangeKind::Added => _ = copy.insert(entry),
            ChangeKind::Removed => _ = copy.remove(&entry),
            ChangeKind::Updated => {}
        }
    }
}

fn steps(backup: &mut Index) -> Vec<Command> {
    let mut actions = vec![RestoreAction::Begin { previous: None }];
    for record in records(backup) {
        match record {
            SnapshotRecord::Engines(rows) => actions.push(RestoreAction::Engines(rows)),
            SnapshotRecord::Stats(rows) => actions.push(RestoreAction::Stats(rows)),
            SnapshotRecord::Entries(page) => actions.push(RestoreAction::Entries(page)),
            _ => {}
        }
    }
    actions.push(RestoreAction::End);
    (0..)
        .zip(actions)
        .map(|(number, action)| Command::Restore(Box::new(RestoreStep { id: 7, number, action })))
        .collect()
}

#[test]
fn a_restore_adds_the_entries_of_unregistered_replicas() {
    for seed in seeds(scaled(30)) {
        let mut generator = CommandGenerator::new(seed);
        let mut backup = random_index(&mut generator);
        let mut index = random_index(&mut generator);
        apply(&mut index, 0, Command::ClusterMeta(ClusterMeta { default_ttl_us: u64::MAX, ..ClusterMeta::default() }));
        apply(&mut index, 0, Command::SetPolicy(PolicySet::default()));
        let view = index.view();
        let mut expected = entries(&mut index);
        let mut saved = entries(&mut backup);
        saved.retain(|(id, ..)| view.epoch_and_cluster_id(id).is_none());
        // A replica with entries doesn't get the backup's registration, nor the entries that depend on it.
        let engines = backup.view().engines().into_iter().map(|listed| listed.engine.registration.id);
        let taken_over =
            Vec::from_iter(engines.filter(|id| view.entries_of(id) > 0 && view.epoch_and_cluster_id(id).is_none()));
        expected.extend(saved);
        for step in steps(&mut backup) {
            apply(&mut index, 0, step);
        }
        assert!(
            entries(&mut index).symmetric_difference(&expected).all(|(id, ..)| taken_over.contains(id)),
            "seed {seed}"
        );
        assert!(taken_over.iter().all(|id| view.epoch_and_cluster_id(id).is_none()), "seed {seed}");
        assert!(view.status().restore.unwrap().is_finished);
    }
}

#[test]
fn a_restore_displaces_no_entry_at_the_cap_or_a_quota() {
    for seed in seeds(scaled(100)) {
        let mut generator = CommandGenerator::new(seed);
        let mut index = random_index(&mut generator);
        let sweep = |index: &mut Index| {
            apply(index, 0, Command::Sweep);
            while index.wants_sweep() {
                apply(index, 0, Command::Sweep);
            }
        };
        sweep(&mut index);
        let before = entries(&mut index);
        // The backup's entries are newer, so an eviction would remove the current entries first.
        for step in steps(&mut random_index(&mut generator)) {
            apply(&mut index, 0, step);
        }
        sweep(&mut index);
        assert!(entries(&mut index).is_superset(&before), "seed {seed}");
    }
}

#[test]
fn nodes_and_watchers_agree_during_a_restore_and_late_steps_change_nothing() {
    for seed in seeds(scaled(30)) {
        let mut generator = CommandGenerator::new(seed);
        let steps = steps(&mut random_index(&mut generator));
        let mut index = random_index(&mut generator);
        let mut copy = entries(&mut index);
        for step in &steps {
            let mut other_node = reloaded(&mut index);
            for command in [step.clone(), generator.command()] {
                let changes = apply(&mut index, generator.now, command.clone());
                assert_eq!(apply(&mut other_node, generator.now, command), changes, "seed {seed}");
                assert_eq!((other_node.digest(), other_node.totals()), (index.digest(), index.totals()), "seed {seed}");
                watch(&mut copy, changes);
            }
        }
        assert_eq!(entries(&mut index), copy, "seed {seed}");
        for late in steps {
            assert_eq!(apply(&mut index, generator.now, late), [], "seed {seed}");
        }
    }
}
