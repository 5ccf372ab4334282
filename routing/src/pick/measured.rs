//! What the capacity model has learned about a replica, for recorded traces.

use serde::{Deserialize, Serialize};

/// The speed and the limits of a replica, as far as they are known.
#[derive(Copy, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Measured {
    /// Fixed microseconds of a step.
    pub step_us: Option<f64>,
    /// Microseconds that a computed token adds to a step.
    pub token_us: Option<f64>,
    /// Microseconds that each token in the context of an answer adds to a step.
    pub read_us: Option<f64>,
    /// Size of the KV cache in tokens.
    pub cache_tokens: Option<f64>,
    /// Requests that can run at once.
    pub slots: Option<f64>,
}
