//! The parameters of the choice. They have no flags: only simulations vary them.

use crate::pick::policy::Policy;

/// How a ledger chooses.
#[derive(Copy, Clone, Debug, Default, PartialEq)]
pub struct Tuning {
    /// The policy.
    pub policy: Policy,
}
