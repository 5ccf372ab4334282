//! Reports the setups for separate prefill and decode that a node has found not to work.

use super::report::{Outcome, Problem};
use prefixd_routing::engines::role_warnings::PREFIX;

/// One outcome for each of a node's warnings about roles.
pub(super) fn check(warnings: &[String]) -> impl Iterator<Item = Outcome> {
    let about_roles = warnings.iter().filter_map(|warning| warning.strip_prefix(PREFIX));
    about_roles.map(|what| Outcome::Warning(Problem::new(what, "docs/separate-prefill.md describes the setup.")))
}
