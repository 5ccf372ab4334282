//! Cluster ids, which also record the recoveries of a cluster.
//!
//! | bits, from the highest | content |
//! |---|---|
//! | 56 | the *lineage*: a random number that every recovery keeps |
//! | 48 | the time of the recovery in milliseconds since the Unix epoch, or 0 for the first cluster of a lineage |
//! | 24 | a random number that distinguishes simultaneous recoveries |
//!
//! A cluster *replaces* the clusters of its lineage that have a lower id. These always include the clusters from which
//! it was recovered. Clocks matter only if two disks of one cluster were recovered separately: the later recovery wins.

use rand::{Rng, RngExt};

const RANDOM_BITS: u32 = 24;
const TIME_BITS: u32 = 48;
const RANDOM_MASK: u128 = (1 << RANDOM_BITS) - 1;
const TIME_MASK: u128 = ((1 << TIME_BITS) - 1) << RANDOM_BITS;
const LINEAGE_MASK: u128 = !(TIME_MASK | RANDOM_MASK);

/// Returns the id for the first cluster of a new lineage. It is never 0.
pub(crate) fn generate(rng: &mut dyn Rng) -> u128 {
    let id = rng.random_range(1..=u128::MAX) & !TIME_MASK;
    id.max(1)
}

/// Returns the id for a cluster that is recovered from the cluster `old` when the wall clock shows `wall_us`.
pub(crate) fn generate_recovered(old: u128, wall_us: u64, rng: &mut dyn Rng) -> u128 {
    let time_ms = u128::from(wall_us / 1_000).max(recovery_time_ms(old) + 1);
    let time = (time_ms << RANDOM_BITS).min(TIME_MASK);
    (old & LINEAGE_MASK) | time | rng.random_range(0..=RANDOM_MASK)
}

/// True if a recovery has created the cluster.
pub(crate) fn is_recovered(id: u128) -> bool {
    recovery_time_ms(id) > 0
}

/// True if the cluster `new` replaces the cluster `old`.
pub(crate) fn replaces(new: u128, old: u128) -> bool {
    let has_same_lineage = new & LINEAGE_MASK == old & LINEAGE_MASK;
    has_same_lineage && is_recovered(new) && new > old
}

fn recovery_time_ms(id: u128) -> u128 {
    (id & TIME_MASK) >> RANDOM_BITS
}

#[cfg(test)]
mod tests {
    use super::*;
    use prefixd_storage::Identity;
    use prefixd_test_support::fixtures::releases;
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    #[test]
    fn a_recovery_replaces_the_earlier_clusters_of_its_lineage() {
        let rng = &mut StdRng::seed_from_u64(1);
        let first = generate(rng);
        let second = generate_recovered(first, 5_000_000, rng);
        let with_slow_clock = generate_recovered(second, 0, rng);
        let from_other_disk = generate_recovered(first, 6_000_000, rng);
        let foreign = generate_recovered(generate(rng), 7_000_000, rng);
        let in_order = [first, second, with_slow_clock, from_other_disk];
        for (position, id) in in_order.into_iter().enumerate() {
            for (other_position, other) in in_order.into_iter().enumerate() {
                assert_eq!(replaces(id, other), position > other_position, "{position} and {other_position}");
            }
            assert!(!replaces(id, foreign) && !replaces(foreign, id));
        }
    }

    #[test]
    fn recognizes_the_recoveries_of_released_versions() {
        for release in releases() {
            let read_id =
                |file: &str| Identity::read(&release.join(file)).expect(file).expect(file).cluster_id.expect(file);
            let old = read_id("replaced-identity");
            let recovered = read_id("data/identity");
            assert!(!is_recovered(old));
            assert!(replaces(recovered, old));
            assert!(!replaces(old, recovered));
        }
    }
}
