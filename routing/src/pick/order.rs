//! Shortest prefill first, with aging. See docs/contributing/router-design.md.
//!
//! Each prompt has a *deadline*: its arrival, plus a delay that grows with the time that its prefill takes. The
//! earliest deadline goes first in the router's queue.

/// Time for which a prompt can be overtaken, as a multiple of the time for its prefill.
const DELAY_FACTOR: f64 = 20.0;
/// Caps on the tokens that count towards the delay, and on the delay itself. Long prompts therefore keep the order of
/// their arrival: among them, shortest first would gain little and lengthen the longest waits.
const MAX_DELAY_TOKENS: u32 = 8_192;
const MAX_DELAY_US: f64 = 30e6;
/// A request with fewer uncached tokens is *short*. A prompt is held only if short requests are expected during its
/// prefill.
pub(super) const SHORT_REQUEST_TOKENS: u32 = 6_144;
/// A held prompt is released when this many tokens remain on the replica, so that the replica is never idle. Shorter
/// prompts aren't held.
pub(super) const LOOKAHEAD_TOKENS: u32 = 2_048;

/// The deadline of a prompt, given its arrival time and the tokens to compute.
pub(super) fn deadline_us(arrived_us: u64, uncached_tokens: u32, us_per_token: f64) -> u64 {
    let delay_us = DELAY_FACTOR * f64::from(uncached_tokens.min(MAX_DELAY_TOKENS)) * us_per_token;
    arrived_us.saturating_add(delay_us.min(MAX_DELAY_US) as u64)
}
