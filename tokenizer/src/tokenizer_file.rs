//! Loads `tokenizer.json`, and estimates the memory that this takes.

use crate::model_files::read_file;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::error::Error;
use std::path::Path;
use std::{fs, io};
use tokenizers::pipeline::Tokenizer;

/// The character that stands for a space in the vocabularies of SentencePiece.
const SPACE: char = '▁';
/// Memory of a loaded tokenizer, for each byte of its file that isn't whitespace.
const RESIDENT_FACTOR: u64 = 4;
/// The same for the peak while it loads.
const PEAK_FACTOR: u64 = 25;

/// Estimated memory of tokenizers, in bytes.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct MemoryNeeds {
    /// Once they are loaded.
    pub resident_bytes: u64,
    /// The most while they are loaded one after another.
    pub peak_bytes: u64,
}

impl MemoryNeeds {
    /// Adds the tokenizer in a file.
    pub(super) fn add_file(&mut self, path: &Path) -> io::Result<()> {
        let bytes = fs::read(path)?.iter().filter(|byte| !byte.is_ascii_whitespace()).count() as u64;
        self.peak_bytes = self.peak_bytes.max(self.resident_bytes + PEAK_FACTOR * bytes);
        self.resident_bytes += RESIDENT_FACTOR * bytes;
        Ok(())
    }
}

/// Loads the tokenizer in a file.
pub(super) fn load(path: &Path) -> Result<Tokenizer, Box<dyn Error + Send + Sync>> {
    let mut file: Value = serde_json::from_str(&read_file(path)?)?;
    if let Some(pattern) = word_pattern(&file) {
        file["pre_tokenizer"] =
            json!({"type": "Split", "pattern": {"Regex": pattern}, "behavior": "Isolated", "invert": false});
    }
    tokenizers::canonicalize_value(&mut file)?;
    let json = file.to_string();
    // The value takes as much memory as the next step.
    drop(file);
    tokenizers::from_json(&json)
}

/// Returns a regular expression for the words of a model that tokenizes whole lines, as Gemma does. Words are much
/// faster, because the tokenizer caches them. No token spans two of these words, so the ids stay the same.
fn word_pattern(file: &Value) -> Option<String> {
    let model = &file["model"];
    let replaces_spaces =
        file["normalizer"] == json!({"type": "Replace", "pattern": {"String": " "}, "content": SPACE});
    // After the replacement, a split at spaces does nothing.
    let splits_at_spaces =
        file["pre_tokenizer"]["pattern"] == json!({"String": " "}) && file["pre_tokenizer"]["invert"] == false;
    let has_lines = replaces_spaces && (file["pre_tokenizer"].is_null() || splits_at_spaces);
    let has_affixes = !model["continuing_subword_prefix"].is_null() || !model["end_of_word_suffix"].is_null();
    let only_merges = model["type"] == "BPE" && model["ignore_merges"] != true && !has_affixes;
    let vocabulary = model["vocab"].as_object()?;
    if !has_lines || !only_merges || !vocabulary.contains_key(&SPACE.to_string()) {
        return None;
    }
    // A word continues after the characters that precede a space within any token.
    let mut joiners = BTreeSet::new();
    for token in vocabulary.keys() {
        for (at, _) in token.match_indices(SPACE) {
            joiners.extend(token[..at].chars().next_back().filter(|before| *before != SPACE));
        }
    }
    let joiners: String = joiners.into_iter().map(|joiner| format!("\\x{{{:x}}}", u32::from(joiner))).collect();
    let letter = if joiners.is_empty() { format!("[^{SPACE}]") } else { format!("(?:[{joiners}]{SPACE}*|[^{SPACE}])") };
    Some(format!("{SPACE}+{letter}*|{letter}+"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokenizers::pipeline::{EncodeOptions, Token};

    #[test]
    fn words_give_the_same_ids_as_whole_lines() {
        let tokens = ["a", ">", "▁", "▁a", "▁▁", ">▁", ">▁a", "aa", "▁▁a"];
        let vocabulary: serde_json::Map<_, _> =
            tokens.iter().zip(0..).map(|(text, id)| ((*text).into(), json!(id))).collect();
        let merges = [[">", "▁"], ["▁", "▁"], [">▁", "a"], ["▁", "a"], ["a", "a"], ["▁▁", "a"]];
        let file = json!({
            "version": "1.0", "added_tokens": [], "pre_tokenizer": null,
            "normalizer": {"type": "Replace", "pattern": {"String": " "}, "content": "▁"},
            "model": {"type": "BPE", "vocab": vocabulary, "merges": merges},
        });
        assert!(word_pattern(&file).is_some());
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("tokenizer.json");
        fs::write(&path, file.to_string()).unwrap();
        let both = [load(&path).unwrap(), tokenizers::from_file(&path).unwrap()];
        for number in 0..3_usize.pow(7) {
            let text: String = (0..7).map(|place| ['a', '>', ' '][number / 3_usize.pow(place) % 3]).collect();
            let [by_words, by_lines] = both.each_ref().map(|tokenizer| {
                let mut ids = Vec::new();
                tokenizer.encode_into(text.as_str(), &EncodeOptions::default(), &mut ids).unwrap();
                ids.into_iter().map(Token::id).collect::<Vec<_>>()
            });
            assert_eq!(by_words, by_lines, "{text:?}");
        }
    }
}
