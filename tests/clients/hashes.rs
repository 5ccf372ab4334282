//! The hashes that the clients compute, compared with the vectors that all have in common.

use crate::driver::{Driver, Language, unused_servers};
use serde_json::{Value, json};
use std::path::Path;

pub async fn all_clients_compute_the_same_hashes(languages: &[Language]) {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients/fingerprint_vectors.json");
    let vectors: Vec<Value> = serde_json::from_str(&std::fs::read_to_string(file).unwrap()).unwrap();
    // A driver has no operation for these.
    let is_whole_prompt = |vector: &&Value| vector["parent"].is_null() && vector["cache_salt"] == "";
    let vectors: Vec<&Value> = vectors.iter().filter(is_whole_prompt).collect();
    assert!(vectors.len() > 3, "only {} vectors", vectors.len());
    let (_range, servers) = unused_servers();
    let mut sizes: Vec<u64> = vectors.iter().map(|vector| vector["block_tokens"].as_u64().unwrap()).collect();
    sizes.sort_unstable();
    sizes.dedup();
    for block_tokens in sizes {
        for driver in &mut Driver::start_all(languages, &servers, u32::try_from(block_tokens).unwrap()).await {
            for vector in vectors.iter().filter(|vector| vector["block_tokens"] == block_tokens) {
                let operation = json!({"op": "hashes", "tokens": vector["tokens"], "adapter": ""});
                driver.expect(operation, json!({"hashes": vector["hashes"]})).await;
            }
        }
    }
}
