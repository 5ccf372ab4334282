//! Data that the writer shares with readers: tenants, models, scopes, partitions and replicas by name, their counts,
//! and settings for lookups. Only the writer changes it, apart from heartbeats. Readers take no lock.

pub(crate) mod counter;
pub(crate) mod directory;
pub(crate) mod engines;
pub(crate) mod live_stats;
pub(crate) mod names;
pub(crate) mod other_names;
pub(crate) mod pressure_cell;
pub(crate) mod same_name;
pub(crate) mod seeded_hash;
pub(crate) mod settings;
pub(crate) mod tables;
