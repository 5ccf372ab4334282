//! Compares texts and token ids with those of `transformers` 5.27.1 for the conversations in tests/tokenizers.

use crate::jinja::{self, Clock};
use crate::{Chat, LocalModels, RenderError};
use chrono::NaiveDate;
use flate2::read::GzDecoder;
use minijinja::value::{Serde, Value as Jinja};
use serde_json::{Map, Value, json};
use std::path::Path;
use tokio::time::Instant;

/// Time at which the expected texts were made.
const CLOCK: Clock = || NaiveDate::from_ymd_opt(2026, 12, 17).and_then(|date| date.and_hms_opt(9, 5, 3)).unwrap();

fn chat(conversation: &Value) -> Chat<'_> {
    let flag = |name: &str| conversation.get(name).and_then(Value::as_bool);
    Chat {
        messages: &conversation["messages"],
        tools: conversation.get("tools"),
        add_generation_prompt: flag("add_generation_prompt").unwrap_or(true),
        continue_final_message: flag("continue_final_message").unwrap_or(false),
        template_arguments: conversation.get("kwargs").and_then(Value::as_object),
        may_join_system_messages: false,
        keeps_strings: false,
    }
}

#[test]
#[ignore = "needs real tokenizers: tokenizer/tests/tokenizers/install.sh"]
fn texts_and_token_ids_are_those_of_transformers() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let models = root.join("../target/tokenizers/models");
    assert!(models.exists(), "tokenizer/tests/tokenizers/install.sh installs the tokenizers");
    let started = Instant::now();
    let (models, _) = LocalModels::load_with_clock(&models, CLOCK).unwrap();
    println!("loaded {} models in {:?}", models.names().count(), started.elapsed());
    let golden = std::fs::File::open(root.join("tests/tokenizers/golden.json.gz")).unwrap();
    let golden: Value = serde_json::from_reader(GzDecoder::new(golden)).unwrap();
    let conversations = golden["conversations"].as_array().unwrap();
    let expected = golden["models"].as_object().unwrap();
    assert_eq!(models.names().count(), expected.len());
    for (name, cases) in expected {
        let model = models.get(name).unwrap();
        let mut tokens = 0;
        let started = Instant::now();
        for (conversation, case) in conversations.iter().zip(cases.as_array().unwrap()) {
            let at = format!("{name}, {}", conversation["name"]);
            let chat = chat(conversation);
            let text = case["text"].as_str();
            if conversation["name"] == "content_parts" {
                // Engines join the parts first, so that all templates can render them.
                continue;
            }
            assert_eq!(model.render(&chat).ok().as_deref(), text, "{at}");
            if text.is_some() {
                let ids = model.chat_tokens(&chat).unwrap();
                assert_eq!(json!(ids), case["ids"], "{at}");
                let pieces = model.pieces(text.unwrap_or_default(), 1);
                let of_pieces: Vec<u32> = pieces.iter().flat_map(|piece| model.encode(piece).unwrap()).collect();
                assert_eq!(of_pieces, ids, "{at}: in {} pieces", pieces.len());
                tokens += ids.len();
            }
        }
        println!("{name}: {tokens} tokens in {:?}", started.elapsed());
    }
}

#[test]
fn expressions_have_the_values_of_python() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tokenizers/expressions.json");
    let expressions: Map<String, Value> = serde_json::from_reader(std::fs::File::open(path).unwrap()).unwrap();
    let mut environment = jinja::environment();
    jinja::add_clock(&mut environment, CLOCK);
    environment.set_fuel(Some(100_000));
    let messages = json!([{ "role": "user", "content": "hé" }, { "role": "assistant", "content": "b" }]);
    let variables = Jinja::from_pairs([("messages", Jinja::from(Serde(messages)))]);
    let mut differences = Vec::new();
    for (template, expected) in &expressions {
        let rendered = environment.render_str(&jinja::to_minijinja(template), variables.clone());
        if rendered.as_deref().ok() != expected.as_str() {
            differences.push(format!("{template:?}: {rendered:?}, not {expected}"));
        }
    }
    assert!(differences.is_empty(), "{differences:#?}");
}

#[test]
fn names_the_file_that_cannot_be_loaded() {
    let dir = tempfile::tempdir().unwrap();
    let error = |dir: &Path| LocalModels::load(dir).map(drop).unwrap_err().to_string();
    assert!(error(dir.path()).contains("neither a tokenizer.json"));
    let folder = dir.path().join("vendor/model");
    std::fs::create_dir_all(&folder).unwrap();
    assert!(error(dir.path()).contains("vendor/model: there is neither"));
    std::fs::write(folder.join("tokenizer.json"), "{}").unwrap();
    assert!(error(dir.path()).contains("vendor/model/tokenizer.json: "));
    assert!(error(&folder).contains("must be in a subfolder"));
}

#[test]
fn loads_models_from_the_root_of_a_volume() {
    let dir = tempfile::tempdir().unwrap();
    for folder in ["lost+found", "..data", "vendor/lost+found", "vendor/model"] {
        std::fs::create_dir_all(dir.path().join(folder)).unwrap();
    }
    let words = json!({ "type": "WordLevel", "vocab": { "a": 0 }, "unk_token": "a" });
    let tokenizer = json!({ "version": "1.0", "added_tokens": [], "model": words });
    std::fs::write(dir.path().join("vendor/model/tokenizer.json"), tokenizer.to_string()).unwrap();
    let (models, _) = LocalModels::load(dir.path()).unwrap();
    assert_eq!(Vec::from_iter(models.names()), ["vendor/model"]);
}

#[test]
fn skips_the_other_folders_of_a_model_store() {
    let dir = tempfile::tempdir().unwrap();
    let write = |path: &str, content: &str| {
        let path = dir.path().join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, content).unwrap();
    };
    let words = json!({ "type": "WordLevel", "vocab": { "a": 0 }, "unk_token": "a" });
    let tokenizer = json!({ "version": "1.0", "added_tokens": [], "model": words }).to_string();
    write("adapter/adapter_config.json", "{}");
    write("damaged/tokenizer.json", "{");
    write("hub/models--vendor--cached/refs/main", "new");
    write("hub/models--vendor--cached/snapshots/new/tokenizer.json", &tokenizer);
    write("hub/models--vendor--cached/snapshots/old/tokenizer.json", "{");
    write("hub/models--vendor--pinned/snapshots/only/tokenizer.json", &tokenizer);
    write("hub/models--vendor--weights/snapshots/only/model.gguf", "");
    write("vendor/model/tokenizer.json", &tokenizer);

    let (models, skipped) = LocalModels::load(dir.path()).unwrap();
    assert_eq!(Vec::from_iter(models.names()), ["vendor/cached", "vendor/model", "vendor/pinned"]);
    let expected =
        ["adapter: there is neither", "damaged/tokenizer.json: ", "weights/snapshots/only: there is neither"];
    assert_eq!(skipped.len(), expected.len(), "{skipped:?}");
    for (error, expected) in skipped.iter().zip(expected) {
        assert!(error.to_string().contains(expected), "{error}");
    }
}

/// Messages that a template gets for those of a request.
fn prepared(template: &str, messages: &Value) -> Result<String, RenderError> {
    render(template, &Chat::of_messages(messages))
}

fn render(template: &str, chat: &Chat<'_>) -> Result<String, RenderError> {
    crate::chat_template::ChatTemplate::new(template, &[], CLOCK).unwrap().render(chat)
}

#[test]
fn messages_are_prepared_as_engines_do_it() {
    let messages = json!([
        { "role": "user", "content": [{ "type": "text", "text": "a" }, "b"], "name": null, "unknown": 1 },
        { "role": "assistant", "content": null, "reasoning": "r", "tool_calls": [
            { "id": "1", "type": "function", "function": { "name": "f", "arguments": "{\"z\": 1.0, \"a\": [null]}" } },
            { "id": "2", "type": "function", "function": { "arguments": "{", "name": "g" } },
        ] },
        { "role": "developer", "content": "c" },
        { "role": "system", "content": "d" },
    ]);
    let joined = r#"[{"role": "system", "content": "c\n\nd"}, {"role": "user", "content": "a\nb"}, {"role": "assistant", "content": "", "#;
    let calls = r#""tool_calls": [{"id": "1", "type": "function", "function": {"name": "f", "arguments": {"z": 1.0, "a": [null]}}}, {"id": "2", "type": "function", "function": {"arguments": {}, "name": "g"}}], "#;
    let reasoning = r#""reasoning": "r", "reasoning_content": "r"}]"#;
    assert_eq!(prepared("{{ messages | tojson }}", &messages).unwrap(), format!("{joined}{calls}{reasoning}"));
    let each = "{% for m in messages %}{{ m.role }} {% endfor %}{# 'developer' #}";
    assert_eq!(prepared(each, &messages).unwrap(), "user assistant developer system ");
    let tools = json!([{ "function": { "strict": true, "parameters": {}, "name": "f" }, "type": "function" }]);
    let tools = crate::messages::prepare_tools(&tools).to_string();
    let fields = r#"{"name":"f","description":null,"parameters":{},"strict":true}"#;
    assert_eq!(tools, format!(r#"[{{"type":"function","function":{fields}}}]"#));
    let parts = "{% for m in messages %}{% for part in m.content %}<{{ part.text }}>{% endfor %}{% endfor %}";
    assert_eq!(prepared(parts, &json!([{ "role": "user", "content": "a" }])).unwrap(), "<a>");
}

#[test]
fn all_contents_have_the_one_form_that_the_template_gets() {
    let messages = json!([
        { "role": "system", "content": "x-anthropic-billing-header: 1\ns" },
        { "role": "user", "content": ["a", "", "b"], "reasoning": "r" },
        { "role": "assistant", "content": null, "refusal": "no" },
        { "role": "tool", "content": ["c", "d"] },
    ]);
    let template = |parts: &str| {
        let list = format!("{{% for part in {parts} %}}<{{{{ part.text }}}}>{{% endfor %}}");
        let content = format!("{{% if m.content is string %}}{{{{ m.content }}}}{{% else %}}{list}{{% endif %}}");
        format!("{{% for m in messages %}}{{{{ m.reasoning }}}}{content};{{% endfor %}}")
    };
    assert_eq!(prepared(&template("m.content"), &messages).unwrap(), "<s>;<a><><b>;<no>;c\nd;");
    assert_eq!(prepared(&template("m.get('content')"), &messages).unwrap(), "s;a\nb;no;c\nd;");
    let chat = Chat { keeps_strings: true, ..Chat::of_messages(&messages) };
    assert!(render(&template("m.content"), &chat).unwrap().starts_with("x-anthropic-billing-header: 1\ns;"));
}

#[test]
fn later_system_messages_are_joined_only_if_the_template_refuses_them() {
    let messages = json!(["system", "user", "system"].map(|role| json!({"role": role, "content": &role[..1]})));
    let chat = Chat { may_join_system_messages: true, ..Chat::of_messages(&messages) };
    let template = |check: &str| format!("{{% for m in messages %}}{check}{{{{ m.content }}}};{{% endfor %}}");
    let refusal = "{% if m.role == 'system' and not loop.first %}{{ raise_exception('too late') }}{% endif %}";
    assert_eq!(render(&template(""), &chat).unwrap(), "s;u;s;");
    assert_eq!(render(&template(refusal), &chat).unwrap(), "ss;u;");
    assert!(prepared(&template(refusal), &messages).is_err());
}

#[test]
fn a_function_is_deferred_with_its_tool() {
    let (messages, tools) = (json!([]), json!([{"function": {"name": "f"}, "defer_loading": true}]));
    let chat = Chat { tools: Some(&tools), ..Chat::of_messages(&messages) };
    assert_eq!(render("{{ tools[0].type }} {{ tools[0].function.defer_loading }}", &chat).unwrap(), "function True");
}

#[test]
fn reasoning_is_ambiguous_if_a_template_knows_it_only_as_thinking() {
    let messages = json!([{"role": "assistant", "content": "a", "reasoning": "r"}]);
    let chat = Chat::of_messages(&messages);
    for (field, text, expected) in [("thinking", "", true), ("reasoning_content or messages[0].thinking", "r", false)] {
        let source = format!("{{{{ messages[0].{field} }}}}");
        let template = crate::chat_template::ChatTemplate::new(&source, &[], CLOCK).unwrap();
        assert_eq!((&*template.render(&chat).unwrap(), template.is_ambiguous(&chat, text)), (text, expected));
    }
}

#[test]
fn refuses_messages_that_only_the_engine_can_render() {
    let rows = [
        (json!({}), "not a list"),
        (json!([{ "content": "a" }]), "messages[0].role"),
        (json!([{ "role": "user", "content": 1 }]), "messages[0].content"),
        (json!([{ "role": "user", "content": [{ "type": "image_url", "image_url": {} }] }]), "\"image_url\""),
        (json!([{ "role": "user", "content": [{ "type": "text" }] }]), "without \"text\""),
    ];
    for (messages, reason) in rows {
        let error = prepared("{{ messages }}", &messages).unwrap_err().to_string();
        assert!(error.contains(reason), "{messages}: {error}");
    }
}

#[test]
fn a_vocabulary_may_lack_bytes() {
    let dir = tempfile::tempdir().unwrap();
    let tokenizer = json!({
        "version": "1.0",
        "added_tokens": [],
        "pre_tokenizer": {"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": false, "use_regex": true},
        "model": {"type": "BPE", "vocab": {"a": 0, "b": 1, "ab": 2}, "merges": ["a b"]},
    });
    std::fs::create_dir(dir.path().join("m")).unwrap();
    std::fs::write(dir.path().join("m/tokenizer.json"), tokenizer.to_string()).unwrap();
    let (models, _) = LocalModels::load(dir.path()).unwrap();
    let encode = |text| models.get("m").unwrap().encode(text).ok();
    // The engine's tokenizer drops such a byte too.
    assert_eq!((encode("aba"), encode("abc")), (Some(vec![2, 0]), Some(vec![2])));
}

#[test]
fn a_reload_reads_only_changed_models_within_the_memory() {
    let dir = tempfile::tempdir().unwrap();
    for name in ["kept", "removed"] {
        prefixd_test_support::model::write_model(&dir.path().join(name));
    }
    let (first, _) = LocalModels::load(dir.path()).unwrap();
    std::fs::remove_dir_all(dir.path().join("removed")).unwrap();
    prefixd_test_support::model::write_model(&dir.path().join("new"));

    let refused = first.reload(dir.path(), |_| false).unwrap();
    assert_eq!(Vec::from_iter(refused.names()), ["kept"]);
    assert!(refused.errors().any(|(name, error)| name == "new" && error.contains("memory")));
    let one_model = LocalModels::memory_needs(dir.path()).resident_bytes / 2;
    let second = refused.reload(dir.path(), |needs| needs.resident_bytes == 2 * one_model).unwrap();
    assert_eq!((Vec::from_iter(second.names()), second.errors().count()), (vec!["kept", "new"], 0));
    assert!(std::sync::Arc::ptr_eq(first.get("kept").unwrap(), second.get("kept").unwrap()));
    assert_eq!(second.get("kept").unwrap().digest(), second.get("new").unwrap().digest());
}
