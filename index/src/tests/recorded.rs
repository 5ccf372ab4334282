//! Replays recorded logs and compares the digest after each command. This test
//! fails if the meaning of a log entry changes. testdata/logs explains how they were made; `PREFIXD_RECORD_LOGS=1`
//! records missing ones and never overwrites a file.

use crate::Index;
use crate::command::{Command, StampedCommand};
use crate::tests::commands::CommandGenerator;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// Recorded log.
#[derive(Serialize, Deserialize)]
struct Recorded {
    commands: Vec<StampedCommand>,
    digests: Vec<u128>,
}

const SEEDS: [u64; 4] = [5_001, 5_002, 5_003, 5_004];
const STEPS: usize = 120;

fn path(seed: u64) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(format!("testdata/logs/{seed}.bin"))
}

fn record(seed: u64) -> Recorded {
    let (mut generator, mut index) = (CommandGenerator::new(seed), Index::new(seed));
    let mut recorded = Recorded { commands: vec![], digests: vec![] };
    for at in 0..STEPS as u64 {
        let stamped = StampedCommand { command: generator.command(), stamp_us: generator.now };
        index.apply(at, &stamped);
        recorded.digests.push(index.digest());
        recorded.commands.push(stamped);
    }
    recorded
}

#[test]
fn recorded_logs_still_give_the_same_digests() {
    let mut has_weights = false;
    for seed in SEEDS {
        let path = path(seed);
        if std::env::var_os("PREFIXD_RECORD_LOGS").is_some() && !path.exists() {
            std::fs::write(&path, bincode::serialize(&record(seed)).unwrap()).unwrap();
        }
        let recorded: Recorded = bincode::deserialize(&std::fs::read(&path).unwrap()).unwrap();
        assert_eq!(recorded.commands.len(), recorded.digests.len());
        let mut index = Index::new(seed);
        for (at, (stamped, digest)) in (0..).zip(recorded.commands.iter().zip(&recorded.digests)) {
            index.apply(at, stamped);
            assert_eq!(index.digest(), *digest, "log {seed}, command {at}: {stamped:?}");
            has_weights |= matches!(stamped.command, Command::SetEntryWeights(_));
        }
    }
    assert!(has_weights, "the log in tests/fixtures has all other commands, but relies on these logs for the weights");
}
