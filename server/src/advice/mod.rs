//! Human-readable diagnoses and next steps, for the command line and the overview page.

pub(crate) mod engines;
pub mod findings;
pub mod hit_rates;
pub mod lookup;
pub mod summary;
pub mod traffic;

#[cfg(test)]
mod tests;
