//! Applies commands decoded from damaged bytes: none may cause a panic, and two nodes must get the same result.

use crate::Index;
use crate::command::StampedCommand;
use crate::tests::commands::CommandGenerator;
use crate::tests::{TestRng, setting};

#[test]
fn applying_damaged_commands_never_panics() {
    let seed = prefixd_test_seeds::seed();
    let (mut rng, mut generator) = (TestRng(seed), CommandGenerator::new(seed));
    let (mut one, mut other) = (Index::new(1), Index::new(2));
    let mut decoded = 0;
    for at in 0..setting("PREFIXD_INDEX_ROUNDS", 60) * 100 {
        let stamped = StampedCommand { command: generator.command(), stamp_us: generator.now };
        // The derived encoding has no reports of registered engines.
        let Ok(mut bytes) = bincode::serialize(&stamped) else { continue };
        for _ in 0..rng.below(4) {
            let place = rng.below(bytes.len() as u64) as usize;
            bytes[place] = rng.next() as u8;
        }
        let Ok(damaged) = bincode::deserialize::<StampedCommand>(&bytes) else { continue };
        decoded += 1;
        assert_eq!(one.apply(at, &damaged), other.apply(at, &damaged), "seed {seed} at {at}");
        assert_eq!((one.digest(), one.totals()), (other.digest(), other.totals()), "seed {seed} at {at}");
    }
    assert!(decoded > 100);
}
