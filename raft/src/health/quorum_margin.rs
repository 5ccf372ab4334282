//! Number of voters that the cluster can still lose before writes stop.

use crate::member::quorum;
use std::collections::BTreeSet;

/// Reachable voters minus the quorum. During a membership change, the minimum of both configurations. Below 0 there
/// is no quorum; `None` if there are no voters.
pub(crate) fn quorum_margin<'a>(
    configurations: impl IntoIterator<Item = &'a BTreeSet<u64>>,
    is_reachable: impl Fn(u64) -> bool,
) -> Option<i64> {
    let margin = |voters: &BTreeSet<u64>| {
        let reachable = voters.iter().filter(|id| is_reachable(**id)).count();
        reachable as i64 - quorum(voters.len()) as i64
    };
    configurations.into_iter().filter(|voters| !voters.is_empty()).map(margin).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Configurations, reachable members, expected margin.
    type Case = (&'static [&'static [u64]], &'static [u64], Option<i64>);

    #[test]
    fn uses_the_configuration_with_the_smallest_margin() {
        let cases: [Case; 9] = [
            (&[], &[1], None),
            (&[&[]], &[1], None),
            (&[&[1]], &[1], Some(0)),
            (&[&[1, 2, 3]], &[1, 2, 3], Some(1)),
            (&[&[1, 2, 3]], &[1, 3], Some(0)),
            (&[&[1, 2, 3]], &[1], Some(-1)),
            (&[&[1, 2, 3, 4]], &[1, 2, 3, 4], Some(1)),
            (&[&[1, 2, 3, 4, 5]], &[1, 2, 3, 4], Some(1)),
            // A membership change: all three old voters are reachable, but only three of the five new ones.
            (&[&[1, 2, 3], &[1, 2, 3, 4, 5]], &[1, 2, 3], Some(0)),
        ];
        for (configurations, reachable, expected) in cases {
            let sets: Vec<BTreeSet<u64>> = configurations.iter().map(|ids| ids.iter().copied().collect()).collect();
            let margin = quorum_margin(&sets, |id| reachable.contains(&id));
            assert_eq!(margin, expected, "{configurations:?} {reachable:?}");
        }
    }
}
