//! Compares the fingerprint with the test vectors that the clients in all languages use.

use crate::fingerprint::{chain_from, salt_root, to_bytes};
use serde::Deserialize;

#[derive(Deserialize)]
struct Vector {
    name: String,
    block_tokens: usize,
    /// Hash of the block before the first one.
    parent: Option<String>,
    cache_salt: String,
    tokens: Vec<u32>,
    hashes: Vec<String>,
}

#[test]
fn an_image_has_the_hashes_of_the_reference() {
    use crate::fingerprint::{Media, prompt_chain};
    let tokens: Vec<u32> = (1..=12).collect();
    let media = [Media { id: "cat".into(), offset: 2, length: 6 }];
    let hashes: Vec<_> = prompt_chain(None, &tokens, &media, 4).map(|hash| format!("{hash:016x}")).collect();
    assert_eq!(hashes, ["68e44f55e8f7428f", "dd638c63e168cb65", "6af4fece1b8e0cb6"]);
}

#[test]
fn fingerprints_match_the_test_vectors() {
    let vectors: Vec<Vector> = serde_json::from_str(include_str!("../../../clients/fingerprint_vectors.json")).unwrap();
    assert_eq!(vectors.len(), 13);
    for Vector { name, block_tokens, parent, cache_salt, tokens, hashes } in vectors {
        let parent = parent.map(|parent| u64::from_str_radix(&parent, 16).unwrap());
        let root = parent.or_else(|| (!cache_salt.is_empty()).then(|| salt_root(&cache_salt)));
        let made: Vec<String> = chain_from(root, &tokens, block_tokens)
            .map(|hash| to_bytes(hash).iter().map(|byte| format!("{byte:02x}")).collect())
            .collect();
        assert_eq!(made, hashes, "{name}");
    }
    assert_eq!(chain_from(None, &[1, 2, 3], 0).count(), 0, "a block size of 0 has no blocks");
}
