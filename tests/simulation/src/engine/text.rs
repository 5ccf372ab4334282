//! Prompts for simulated engines.

use rand::RngExt;
use rand::rngs::StdRng;

/// Returns random words. Each is one token, and has the four bytes that are usual for a token.
pub fn random_text(rng: &mut StdRng, words: usize) -> String {
    let mut text = String::new();
    for _ in 0..words {
        let [letters @ .., _] = rng.random::<u32>().to_le_bytes();
        for letter in letters {
            text.push(char::from(b'a' + letter % 26));
        }
        text.push(' ');
    }
    text
}
