//! Runs the same cases with the clients of all languages. A small program drives each client, see `driver.rs`.

#![expect(clippy::expect_used, reason = "a test that cannot go on says so by panicking")]

mod blame;
mod choose;
mod driver;
mod events;
mod failover;
mod fake_gateway;
mod fake_node;
mod faults;
mod hashes;
mod names;
mod page;
mod reporters;
mod timeouts;
mod waits;

/// Declares a test of each case for some languages.
macro_rules! cases {
    ($(#[$attribute:meta])* $module:ident: $languages:expr) => {
        mod $module {
            use crate::driver::Language::*;

            cases!($(#[$attribute])* blame::a_bad_request_withdraws_only_its_own_blame, $languages);
            cases!($(#[$attribute])* blame::a_success_restores_the_blame, $languages);
            cases!($(#[$attribute])* blame::at_most_half_of_the_engines_are_avoided, $languages);
            cases!($(#[$attribute])* blame::engines_that_only_the_gateway_knows_are_avoided, $languages);
            cases!($(#[$attribute])* blame::models_share_the_failures_of_their_common_engines, $languages);
            cases!($(#[$attribute])* blame::the_statuses_of_a_request_decide_the_blame, $languages);
            cases!($(#[$attribute])* blame::two_dead_engines_fail_one_request_that_retries_once, $languages);
            cases!($(#[$attribute])* choose::a_body_that_is_too_large_gets_an_engine, $languages);
            cases!($(#[$attribute])* choose::a_cancelled_choice_is_reported, $languages);
            cases!($(#[$attribute])* choose::a_choice_sends_the_unchanged_request, $languages);
            cases!($(#[$attribute])* choose::a_choice_that_times_out_ends_on_its_node, $languages);
            cases!($(#[$attribute])* choose::a_first_body_that_is_too_large_gets_an_engine, $languages);
            cases!($(#[$attribute])* choose::a_retry_names_another_engine, $languages);
            cases!($(#[$attribute])* choose::a_stored_response_stays_with_its_engine, $languages);
            cases!($(#[$attribute])* choose::an_outage_delays_few_requests, $languages);
            cases!($(#[$attribute])* choose::choices_follow_the_node_that_asks_for_them, $languages);
            cases!($(#[$attribute])* choose::engines_that_the_nodes_rule_out_get_no_request, $languages);
            cases!($(#[$attribute])* choose::only_a_second_late_answer_for_a_long_prompt_is_an_outage, $languages);
            cases!($(#[$attribute])* choose::overlapping_attempts_have_the_same_request_id, $languages);
            cases!($(#[$attribute])* choose::progress_leaves_a_node_that_has_become_silent, $languages);
            cases!($(#[$attribute])* choose::stalled_progress_delays_no_request, $languages);
            cases!($(#[$attribute])* choose::the_allowed_engines_serve_with_an_old_node, $languages);
            cases!($(#[$attribute])* choose::the_allowed_engines_serve_without_any_node, $languages);
            cases!($(#[$attribute])* choose::the_fallback_spreads_the_requests_of_each_model, $languages);
            cases!($(#[$attribute])* choose::the_known_engines_serve_while_no_node_answers, $languages);
            cases!($(#[$attribute])* choose::the_last_pictures_of_a_large_body_are_shortened, $languages);
            cases!($(#[$attribute])* choose::the_usage_is_sent_with_the_end, $languages);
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
            cases!($(#[$attribute])* names::an_empty_list_allows_no_engine, $languages);
            cases!($(#[$attribute])* names::an_unknown_name_stands_for_its_engine, $languages);
            cases!($(#[$attribute])* names::the_fallback_matches_names_like_the_nodes, $languages);
            cases!($(#[$attribute])* reporters::a_replaced_reporter_stops, $languages);
            cases!($(#[$attribute])* reporters::dropped_entries_return_with_the_next_block, $languages);
            cases!($(#[$attribute])* reporters::heartbeats_keep_an_idle_engine_active, $languages);
            cases!($(#[$attribute])* reporters::lookups_omit_evicted_blocks_and_closed_engines, $languages);
            cases!($(#[$attribute])* reporters::the_cache_is_resent_after_a_wipe, $languages);
            cases!($(#[$attribute])* timeouts::a_request_without_a_fallback_asks_the_nodes_during_an_outage, $languages);
            cases!($(#[$attribute])* timeouts::a_stall_of_the_gateway_is_no_outage, $languages);
            cases!($(#[$attribute])* timeouts::an_overload_is_no_outage, $languages);
            cases!($(#[$attribute])* timeouts::the_calls_of_a_choice_share_its_timeout, $languages);
            cases!($(#[$attribute])* timeouts::the_default_timeouts_are_equal, $languages);
            cases!($(#[$attribute])* waits::a_request_gets_an_engine_at_its_limit, $languages);
            cases!($(#[$attribute])* waits::a_request_waits_beyond_the_timeout_and_sends_its_body_once, $languages);
            cases!($(#[$attribute])* waits::a_waiting_request_falls_back_when_no_node_answers, $languages);
            cases!($(#[$attribute])* waits::a_waiting_request_moves_to_another_node_with_its_id_and_its_time, $languages);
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
