use super::*;
use crate::identify::Tokenized;
use crate::request::parse::parse;
use crate::request::prompt::Api;
use serde_json::{Value, json};
use std::sync::Arc;

/// Sends one request a second to a replica with a cache of 10,000 tokens.
struct Site {
    history: PromptHistory,
    now_us: u64,
    /// Whether responses have a count of cached tokens.
    has_usage: bool,
}

/// A message of 1,000 tokens, at four bytes each.
fn message(role: &str, number: u32) -> Value {
    json!({"role": role, "content": &format!("{number:04}").repeat(996)[role.len()..]})
}

/// A system prompt and so many questions, each but the last with its answer.
fn chat(conversation: u32, questions: u32) -> Vec<Value> {
    let role = |at: u32| if at == 0 { "system" } else { ["assistant", "user"][at as usize % 2] };
    (0..2 * questions).map(|at| message(role(at), 100 * conversation + at)).collect()
}

impl Site {
    fn new() -> Self {
        Self { history: PromptHistory::new(1 << 20), now_us: 0, has_usage: true }
    }

    fn send(&mut self, messages: &[Value], cached: u32) -> (String, Estimates) {
        self.send_with(messages, cached, |_| {})
    }

    fn send_with(
        &mut self,
        messages: &[Value],
        cached: u32,
        change: impl FnOnce(&mut Evidence),
    ) -> (String, Estimates) {
        self.now_us += 1_000_000;
        let prompt = parse(json!({"messages": messages}).to_string().into(), Api::Chat, None).unwrap();
        let mut evidence = Evidence {
            outline: Outline::new(&prompt.sequences[0].digests, 0),
            client: 0,
            session: Default::default(),
            replica: "a".into(),
            replicas: 2,
            capacity_tokens: 10_000,
            block_tokens: 16,
            slots: 0,
            is_irregular: false,
            is_exact: true,
            hashed_tokens: None,
            chosen_tokens: cached,
            best_tokens: cached,
            best_candidate_tokens: cached,
            unreported_tokens: 0,
            tokenized: Arc::default(),
        };
        change(&mut evidence);
        let mut record = RequestRecord {
            start_us: self.now_us,
            prompt_tokens: Some(evidence.outline.text_bytes() / 4),
            predicted_tokens: Some(cached),
            cached_tokens: self.has_usage.then_some(cached),
            ..RequestRecord::default()
        };
        let estimates = self.history.explain(&mut record, &evidence);
        if self.has_usage {
            assert_eq!(Some(cached + record.computed_tokens()), record.prompt_tokens);
        }
        let Computed { cause, tokens, detail, .. } = &record.computed[0];
        (format!("{tokens} {} {detail}", cause.as_str()).trim().to_owned(), estimates)
    }
}

#[test]
fn names_the_cause_of_a_later_turn() {
    let replaced = |at: usize, role| {
        let mut messages = chat(1, 3);
        messages[at] = message(role, 9);
        messages
    };
    let reminded = [chat(1, 3), vec![message("system", 9)]].concat();
    let unchanged: fn(&mut Evidence) = |_| {};
    for (messages, cached, change, expected) in [
        (chat(1, 3), 3_984, unchanged, "2016 new"),
        (chat(2, 3), 0, unchanged, "6000 new"),
        (chat(1, 3), 1_000, unchanged, "3000 evicted last used 1.0 s before"),
        (chat(1, 3), 1_000, |one| one.is_exact = false, "3000 unknown KV events and exact"),
        (chat(1, 3), 1_000, |one| one.best_tokens = 4_000, "3000 other_engine the engine with the prefix was"),
        (replaced(0, "system"), 0, unchanged, "3000 client_change message 1 (system) differed first"),
        (replaced(2, "assistant"), 2_000, unchanged, "2000 client_change message 3 (assistant) differed first"),
        (reminded.clone(), 1_000, |one| one.is_exact = false, "3000 template_change probably message 7 (system)"),
        (
            reminded,
            1_000,
            |one| _ = one.tokenized.set(Tokenized { tokens: 7_000, unchanged_tokens: Some(1_000) }),
            "3000 template_change message 7 (system) was moved",
        ),
    ] {
        let mut site = Site::new();
        site.send(&chat(1, 2), 0);
        let (found, _) = site.send_with(&messages, cached, change);
        assert!(found.starts_with(expected), "{found}, not {expected}");
    }
}

#[test]
fn the_hits_of_skipped_turns_are_unconfirmed_and_their_estimated_length_is_no_loss() {
    for (predicted, expected, unconfirmed) in [(3_000, "2000 new", 1_000), (1_000, "3000 evicted", 0)] {
        let mut site = Site { has_usage: false, ..Site::new() };
        site.send(&chat(1, 2), 0);
        site.now_us += EVENT_DELAY_US;
        let (found, estimates) = site.send_with(&chat(1, 3), predicted, |one| one.hashed_tokens = Some(2_000));
        assert!(found.starts_with(expected), "{found}, not {expected}");
        assert_eq!(estimates.unconfirmed, unconfirmed);
    }
}

#[test]
fn the_true_length_scales_only_the_estimated_part_of_a_prediction() {
    Site::new().send_with(&chat(1, 1), 0, |evidence| {
        evidence.hashed_tokens = Some(2_000);
        let mut record =
            RequestRecord { prompt_tokens: Some(8_000), predicted_tokens: Some(6_000), ..RequestRecord::default() };
        evidence.correct_length(&mut record, 5_000);
        assert_eq!(record.predicted_tokens, Some(4_000));
    });
}

#[test]
fn a_timestamp_before_a_long_system_prompt_is_a_change_of_the_client() {
    let mut site = Site::new();
    let request = |time: u32| {
        [json!({"role": "system", "content": format!("{time} {}", "rule".repeat(994))}), message("user", time)]
    };
    site.send(&request(1), 0);
    assert_eq!(site.send(&request(2), 0).0, "1000 client_change message 1 (system) differed first");
}

#[test]
fn twice_the_cache_saves_what_was_evicted_recently() {
    for (others, saved, detail) in [
        (0, 0, "last used 1.0 s"),
        (7, 2_000, "evicted about 3.0 s before, last used 8.0 s"),
        (12, 0, "evicted about 8.0 s"),
    ] {
        let mut site = Site::new();
        for conversation in 0..=others {
            site.send(&chat(conversation, 1), 0);
        }
        let (found, estimates) = site.send(&chat(0, 2), 0);
        assert_eq!(estimates.saved_by_twice_the_cache, saved, "{others}");
        assert!(found.starts_with(&format!("2000 evicted {detail}")), "{found}");
    }
}

#[test]
fn round_robin_between_two_replicas_lacks_the_previous_turn() {
    let mut site = Site::new();
    let estimates = [1, 2, 3, 4].map(|turn| site.send(&chat(1, turn), 2_000 * (turn - 1)).1.round_robin);
    assert_eq!(estimates, [0, 0, 2_000, 4_000]);
}

#[test]
fn round_robin_has_the_answers_that_its_replicas_generated() {
    let mut site = Site::new();
    site.send(&chat(1, 1), 0);
    let estimates = [2, 3, 4].map(|turn| site.send(&chat(1, turn), 2_000 * turn - 1_000).1.round_robin);
    assert_eq!(estimates, [0, 3_000, 5_000]);
}

#[test]
fn round_robin_evicts_what_its_caches_have_no_room_for() {
    for (capacity_tokens, expected) in [(100_000, 4_000), (10_000, 0)] {
        let mut site = Site::new();
        let mut estimate = 0;
        for turn in 1..=4 {
            for conversation in 1..=3 {
                let resize = |evidence: &mut Evidence| evidence.capacity_tokens = capacity_tokens;
                estimate = site.send_with(&chat(conversation, turn), 2_000 * (turn - 1), resize).1.round_robin;
            }
        }
        assert_eq!(estimate, expected);
    }
}

#[test]
fn late_events_are_no_eviction() {
    for (pause_us, expected) in [(0, "2000 new"), (EVENT_DELAY_US, "2000 evicted last used 3.0 s before")] {
        let mut site = Site { has_usage: false, ..Site::new() };
        site.send(&chat(1, 1), 0);
        site.now_us += pause_us;
        assert_eq!(site.send(&chat(1, 2), 0).0, expected);
    }
}

#[test]
fn a_shared_beginning_with_fewer_tokens_than_estimated_is_no_eviction() {
    for (cached, expected) in [(500, "new"), (0, "evicted")] {
        let mut site = Site::new();
        site.send(&[message("system", 0), message("user", 1)], 0);
        let (found, _) = site.send(&[message("system", 0), message("user", 2)], cached);
        assert!(found.contains(expected), "{found}");
    }
}
