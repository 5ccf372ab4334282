//! Decides on the *feature level* of the cluster, which is the highest format version that may be written. Does no IO.
//!
//! The level only rises, and never above what all members support, learners included, because a member that can't read
//! a command stops. A member that doesn't answer keeps the level where it is.

use std::fmt;

/// The feature levels that a member supports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberSupport {
    pub name: String,
    /// The highest supported level, or `None` if the member didn't answer.
    pub feature_max: Option<u32>,
}

impl fmt::Display for MemberSupport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.feature_max {
            Some(max) => write!(f, "{} (reads up to {max})", self.name),
            None => write!(f, "{} (does not answer)", self.name),
        }
    }
}

/// Some members keep the cluster below the level that the leader supports.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster stays at feature level {current}, though this release reads up to {own_max}: {}",
    members.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
)]
pub struct UpgradeBlocked {
    current: u32,
    own_max: u32,
    members: Vec<MemberSupport>,
}

/// This node doesn't support the level of its cluster.
#[derive(Debug, thiserror::Error)]
#[error(
    "the cluster is at feature level {level}, this release ({}) reads up to {own_max}; upgrade this node, because the \
     feature level can't be lowered",
    env!("CARGO_PKG_VERSION")
)]
pub struct UnsupportedLevel {
    pub level: u32,
    pub own_max: u32,
}

/// Returns the highest level that all members support, or `None` if the cluster needs no upgrade. The leader supports
/// up to `own_max`.
///
/// # Errors
/// Fails if a member that supports less than the leader keeps the cluster at `current`.
pub fn level_to_propose(current: u32, own_max: u32, others: &[MemberSupport]) -> Result<Option<u32>, UpgradeBlocked> {
    let supported = |member: &MemberSupport| member.feature_max.unwrap_or(current);
    let lowest = others.iter().map(supported).fold(own_max, u32::min);
    if lowest > current {
        return Ok(Some(lowest));
    }
    let mut blocking = others.to_vec();
    blocking.retain(|member| supported(member) <= current && supported(member) < own_max);
    if blocking.is_empty() { Ok(None) } else { Err(UpgradeBlocked { current, own_max, members: blocking }) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Members `m0`, `m1` and so on, which support up to the given levels.
    fn members(levels: &[Option<u32>]) -> Vec<MemberSupport> {
        levels.iter().enumerate().map(|(i, max)| MemberSupport { name: format!("m{i}"), feature_max: *max }).collect()
    }

    #[test]
    fn rises_to_the_lowest_supported_level() {
        // The current level, the leader's maximum, the others' maxima, and the proposal or the blocking members.
        type Row<'a> = (u32, u32, &'a [Option<u32>], Result<Option<u32>, &'a str>);
        let rows: [Row<'_>; 12] = [
            (1, 1, &[], Ok(None)),
            (1, 3, &[], Ok(Some(3))),
            (1, 2, &[Some(2), Some(2)], Ok(Some(2))),
            (1, 3, &[Some(2), Some(3)], Ok(Some(2))),
            (1, 2, &[Some(1), Some(2)], Err("m0 (reads up to 1)")),
            (1, 2, &[Some(2), None], Err("m1 (does not answer)")),
            (1, 3, &[None, Some(1)], Err("m0 (does not answer), m1 (reads up to 1)")),
            // The level is reached already.
            (2, 2, &[Some(2), None], Ok(None)),
            (2, 2, &[Some(5), Some(2)], Ok(None)),
            // The leader itself has the oldest release.
            (1, 1, &[Some(4)], Ok(None)),
            // The level never falls.
            (3, 3, &[Some(2)], Err("m0 (reads up to 2)")),
            (3, 2, &[Some(2)], Ok(None)),
        ];
        for (current, own_max, others, expected) in rows {
            let found = level_to_propose(current, own_max, &members(others));
            match (&found, expected) {
                (Ok(found), Ok(expected)) => assert_eq!(*found, expected, "{current} {own_max} {others:?}"),
                (Err(error), Err(blocking)) => assert!(error.to_string().ends_with(blocking), "{error}"),
                _ => panic!("{current} {own_max} {others:?}: {found:?}"),
            }
        }
    }

    #[test]
    fn never_exceeds_what_a_member_supports() {
        let answers = [None, Some(1), Some(2), Some(3)];
        for first in answers {
            for second in answers {
                for third in answers {
                    assert_proposals_are_supported(&members(&[first, second, third]));
                }
            }
        }
    }

    fn assert_proposals_are_supported(others: &[MemberSupport]) {
        for current in 1..=3 {
            for own_max in 1..=3 {
                let Ok(Some(level)) = level_to_propose(current, own_max, others) else { continue };
                assert!(level > current, "{level} doesn't exceed {current}");
                assert!(level <= own_max, "{level} exceeds {own_max}");
                assert!(others.iter().all(|member| member.feature_max >= Some(level)), "{level}: {others:?}");
            }
        }
    }
}
