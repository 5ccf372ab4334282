//! Runs the same cases with the clients of all languages. A small program drives each client, see `driver.rs`.

#![expect(clippy::expect_used, reason = "a test that cannot go on says so by panicking")]

mod choose;
mod driver;
mod events;
mod failover;
mod fake_gateway;
mod fake_node;
mod faults;
mod hashes;
mod reporters;

/// Declares a test of each case for some languages.
macro_rules! cases {
    ($(#[$attribute:meta])* $module:ident: $languages:expr) => {
        mod $module {
            use crate::driver::Language::*;

            cases!($(#[$attribute])* choose::a_body_that_is_too_large_gets_an_engine, $languages);
            cases!($(#[$attribute])* choose::a_choice_sends_the_unchanged_request, $languages);
            cases!($(#[$attribute])* choose::a_failed_engine_is_avoided_unless_no_other_is_left, $languages);
            cases!($(#[$attribute])* choose::a_first_body_that_is_too_large_gets_an_engine, $languages);
            cases!($(#[$attribute])* choose::a_request_that_fails_everywhere_costs_one_engine, $languages);
            cases!($(#[$attribute])* choose::a_retry_names_another_engine, $languages);
            cases!($(#[$attribute])* choose::a_stored_response_stays_with_its_engine, $languages);
            cases!($(#[$attribute])* choose::an_outage_delays_few_requests, $languages);
            cases!($(#[$attribute])* choose::choices_follow_the_node_that_asks_for_them, $languages);
            cases!($(#[$attribute])* choose::engines_that_the_nodes_rule_out_get_no_request, $languages);
            cases!($(#[$attribute])* choose::overlapping_attempts_have_the_same_request_id, $languages);
            cases!($(#[$attribute])* choose::progress_reaches_the_node_that_answered, $languages);
            cases!($(#[$attribute])* choose::stalled_progress_delays_no_request, $languages);
            cases!($(#[$attribute])* choose::the_allowed_engines_serve_with_an_old_node, $languages);
            cases!($(#[$attribute])* choose::the_allowed_engines_serve_without_any_node, $languages);
            cases!($(#[$attribute])* choose::the_known_engines_serve_while_no_node_answers, $languages);
            cases!($(#[$attribute])* events::a_copy_is_exact_after_a_wipe, $languages);
            cases!($(#[$attribute])* events::a_wipe_before_the_first_event_is_a_gap, $languages);
            cases!($(#[$attribute])* events::events_arrive_once_and_in_order_while_nodes_fail, $languages);
            cases!($(#[$attribute])* failover::a_lookup_on_several_nodes_counts_once, $languages);
            cases!($(#[$attribute])* failover::a_silent_node_stalls_a_producer_once, $languages);
            cases!($(#[$attribute])* failover::an_address_is_trimmed_and_dialed_directly, $languages);
            cases!($(#[$attribute])* failover::calls_survive_goaway, $languages);
            cases!($(#[$attribute])* failover::calls_survive_the_death_of_a_node_behind_a_proxy, $languages);
            cases!($(#[$attribute])* failover::lookups_leave_bad_nodes_and_return, $languages);
            cases!($(#[$attribute])* failover::the_freshest_stale_node_answers, $languages);
            cases!($(#[$attribute])* failover::writes_succeed_on_a_slow_cluster, $languages);
            cases!($(#[$attribute])* faults::an_unreachable_cluster_gives_an_error_in_time, $languages);
            cases!($(#[$attribute])* faults::clients_work_while_nodes_fail, $languages);
            cases!($(#[$attribute])* hashes::all_clients_compute_the_same_hashes, $languages);
            cases!($(#[$attribute])* reporters::a_replaced_reporter_stops, $languages);
            cases!($(#[$attribute])* reporters::dropped_entries_return_with_the_next_block, $languages);
            cases!($(#[$attribute])* reporters::heartbeats_keep_an_idle_engine_active, $languages);
            cases!($(#[$attribute])* reporters::lookups_omit_evicted_blocks_and_closed_engines, $languages);
            cases!($(#[$attribute])* reporters::the_cache_is_resent_after_a_wipe, $languages);
        }
    };
    ($(#[$attribute:meta])* $file:ident::$case:ident, $languages:expr) => {
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        $(#[$attribute])*
        async fn $case() {
            crate::$file::$case(&$languages).await;
        }
    };
}

cases!(rust: [Rust]);
cases!(
    #[ignore = "needs Go, and Python with the client: clients/python/check.sh"]
    go_and_python: [Go, Python, PythonAsync]
);
