//! Files of a model with a tiny tokenizer.

use serde_json::json;
use std::path::Path;

/// Token ids of `begin` and `end`, between which the template puts the prompt.
pub const BEGIN: u32 = 100;
pub const END: u32 = 101;

/// Writes the tokenizer and the template of a model. The words w0 to w99 are its tokens.
pub fn write_model(folder: &Path) {
    let words = (0..100).map(|number| (format!("w{number}"), json!(number)));
    let words = words.chain([("begin".into(), json!(BEGIN)), ("end".into(), json!(END)), ("?".into(), json!(102))]);
    let tokenizer = json!({
        "version": "1.0",
        "added_tokens": [],
        "pre_tokenizer": { "type": "WhitespaceSplit" },
        "model": { "type": "WordLevel", "vocab": words.collect::<serde_json::Map<_, _>>(), "unk_token": "?" },
    });
    std::fs::create_dir_all(folder).unwrap();
    std::fs::write(folder.join("tokenizer.json"), tokenizer.to_string()).unwrap();
    let template =
        "{% for m in messages %}begin {{ m.content }} {% endfor %}{% if add_generation_prompt %}end{% endif %}";
    std::fs::write(folder.join("chat_template.jinja"), template).unwrap();
}
