use super::*;
use prefixd_simulator::model::LLAMA_70B;

const PROFILE: Profile = Profile { block_tokens: 512, ..LLAMA_70B };

fn example(loads: &[f64], full_rate: Option<f64>) -> Results {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/trace.jsonl.gz");
    let trace = trace::read(std::path::Path::new(path), 512, None).unwrap().requests;
    let options = Options { engines: 4, copies: None, profile: PROFILE, loads: loads.to_vec(), full_rate, seed: 1 };
    run(&options, &trace, None, |_, _| {}).unwrap()
}

#[test]
fn prefixd_is_not_slower_than_others_on_the_example_trace() {
    let results = example(&[0.7], None);
    assert!((1.0..100.0).contains(&results.full_load_requests_per_s), "{results:#?}");
    let policies = &results.loads[0].policies;
    let mean = |name| policies.iter().find(|policy| policy.name == name).unwrap().mean_s;
    for other in ["round robin", "least requests", "sticky"] {
        assert!(mean("prefixd") <= mean(other), "{results:#?}");
    }
    assert!(policies[0].p50_s <= policies[0].p90_s && policies[0].p90_s <= policies[0].p99_s, "{results:#?}");
}

#[test]
fn the_queue_keeps_an_overloaded_fleet_from_collapsing() {
    // Thirty conversations of forty turns, each of which grows from 50,000 tokens.
    let request = |number: u64| {
        let (conversation, blocks) = (number % 30, 100 + number / 30);
        let ids = (0..blocks).map(|block| 1_000 * conversation + block).collect();
        trace::Request {
            arrival_ms: 200 * number,
            input_tokens: 512 * blocks,
            output_tokens: 50,
            blocks: ids,
            ..Default::default()
        }
    };
    let profile = Profile { cache_tokens: 500_000, ..PROFILE };
    let options = Options { engines: 0, copies: None, profile, loads: Vec::new(), full_rate: None, seed: 1 };
    let results = fleets(&options, &(0..1_200).map(request).collect::<Vec<_>>(), &[2], |_| {});
    let [prefixd, .., sticky] = results[0].policies.as_slice() else { panic!("{results:#?}") };
    assert!(sticky.cached < 0.5, "{results:#?}");
    assert!(prefixd.requests_per_s > 2.0 * sticky.requests_per_s, "{results:#?}");
}

#[test]
fn load_is_relative_to_the_rate() {
    let results = example(&[0.5, 2.0], Some(3.0));
    assert_eq!(results.loads.iter().map(|load| load.requests_per_s).collect::<Vec<_>>(), [1.5, 6.0]);
    let json = serde_json::to_value(&results).unwrap();
    assert_eq!(json["loads"][1]["policies"][0]["name"], "prefixd");
    assert!(json["loads"][1]["policies"][0]["p99_s"].as_f64().unwrap() > 0.0);
}

#[test]
fn sizing_finds_enough_engines_for_the_prefills() {
    // Each prompt takes 0.38 s, so they keep 2.5 engines busy.
    let request = |number: u64| trace::Request {
        arrival_ms: 150 * number,
        input_tokens: 8_192,
        output_tokens: 20,
        blocks: (16 * number..16 * number + 16).collect(),
        ..Default::default()
    };
    let mut profile = PROFILE;
    profile.network_gbps = 400.0;
    let options = Options { engines: 0, copies: None, profile, loads: Vec::new(), full_rate: None, seed: 1 };
    let targets = Targets { ttft_s: 1.0, tpot_s: 0.015, percentile: 90.0 };
    let sizing = size(&options, &(0..100).map(request).collect::<Vec<_>>(), targets, true, |_| {});
    assert_eq!(sizing.separate, Some(Fleet { engines: 4, prefill_engines: 3 }), "{sizing:#?}");
    assert!(sizing.other_policies["round robin"] > Some(4), "{sizing:#?}");
    assert!(sizing.combined.unwrap().engines > 4, "{sizing:#?}");
}
