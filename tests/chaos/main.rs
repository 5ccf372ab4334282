//! Tests that run whole nodes as processes and make them fail: power losses, full and wrong disks, wrong clocks.
//! Each cluster has loopback addresses of its own, so tests run in parallel. By default a scenario runs a few rounds;
//! PREFIXD_CHAOS=long runs those of docs/contributing/reliability.md. The scenarios with time limits are in
//! `tests/failover`.

#![expect(clippy::expect_used, reason = "a test that cannot go on says so by panicking")]

mod accuracy;
mod address_change;
mod backup_restore;
mod bootstrap;
mod choose;
mod clock_skew;
mod comparison;
mod conversion_crashes;
mod copies;
mod corrupt_files;
mod disk_full;
mod divergence;
mod dns_names;
mod early_acks;
mod engine_changes;
mod error_messages;
mod evictions;
mod follower_catch_up;
mod fsync_failure;
mod huge_pages;
mod index_alone;
mod live_state;
mod lost_disks;
mod maintenance;
mod membership_changes;
mod nfs;
mod operator;
mod policy_file;
mod policy_push;
mod power_loss;
mod proxy;
mod proxy_without_disk;
mod quorum_recovery;
mod random_faults;
mod reload;
mod repairs;
mod snapshot_crashes;
mod staleness;
mod start_on_full_disk;
mod subscribed_engines;
mod trace_replay;
mod unlisted_member;
mod upgrade;
mod wrong_disks;
