use crate::request::parse::{api_of_path, parse};
use crate::request::prompt::{Api, Content, Prompt};
use serde_json::{Value, json};
use std::collections::BTreeSet;

fn prompt(body: &Value) -> Prompt {
    parse(body.to_string().into(), Api::Unknown, None).unwrap()
}

#[test]
fn the_path_or_else_the_shape_tells_the_api() {
    let messages = json!([{"role": "user", "content": "hi"}]);
    for (path, body, api) in [
        ("", json!({"messages": messages}), Api::Chat),
        ("/v1/messages?beta=true", json!({"messages": messages}), Api::Messages),
        ("", json!({"messages": messages, "system": "s"}), Api::Messages),
        ("", json!({"messages": messages, "tools": [{"name": "f", "input_schema": {}}]}), Api::Messages),
        ("/team/v1/chat/completions", json!({"messages": messages, "system": "s"}), Api::Chat),
        (
            "",
            json!({"messages": [{"role": "assistant", "content": [{"type": "thinking", "signature": ""}]}]}),
            Api::Messages,
        ),
        ("", json!({"messages": [{"content": [{"type": "thinking", "thinking": "Hm."}]}]}), Api::Chat),
        ("", json!({"input": "hi"}), Api::Responses),
        ("", json!({"prompt": "hi", "messages": null}), Api::Completions),
        ("/v1/embeddings", json!({"input": "hi"}), Api::Other),
        ("", json!({"input": ["a", "b"]}), Api::Other),
        ("", json!({"query": "q", "documents": ["d"]}), Api::Other),
        ("/v1/completions", json!({"prompt": "hi", "messages": messages, "input": "hi"}), Api::Completions),
        ("/v1/responses", json!({"messages": messages, "prompt": "hi"}), Api::Unknown),
        ("", json!({"contents": []}), Api::Unknown),
        ("/v1/chat/completions", json!({"messages": 1}), Api::Unknown),
        ("", json!({"messages": [1]}), Api::Unknown),
        ("", json!({"input": 1}), Api::Unknown),
    ] {
        let prompt = parse(body.to_string().into(), api_of_path(path), None).unwrap();
        let has_sequences = !matches!(api, Api::Other | Api::Unknown);
        assert_eq!((prompt.api, !prompt.sequences.is_empty()), (api, has_sequences), "{path} {body}");
    }
    for no_object in ["", "[]", "{} {}", "{\"model\": 1}"] {
        assert!(parse(no_object.into(), Api::Chat, None).is_none(), "{no_object}");
    }
}

#[test]
fn json_within_a_text_is_not_parsed_without_limits() {
    let api = |message: &str| parse(format!(r#"{{"messages": [{message}]}}"#).into(), Api::Chat, None).unwrap().api;
    for key in ["$serde_json::private::RawValue", r"\u0024serde\u005fjson::private::RawValue"] {
        let object = format!(r#"{{"{key}" : "[]"}}"#);
        let body = format!(r#"{{"messages": [{{"role": "user", "content": {object}}}]}}"#);
        assert!(parse(body.into(), Api::Chat, None).is_none());
        let calls = json!({"role": "assistant", "tool_calls": [{"function": {"arguments": object}}]});
        assert_eq!(api(&calls.to_string()), Api::Unknown);
        assert_eq!(api(&json!({"role": "user", "content": object}).to_string()), Api::Chat, "it may be talked about");
    }
}

#[test]
fn reads_all_forms_of_completions() {
    let text = |text: &str| Content::Text(text.into());
    let ids = |ids: &[u32]| Content::TokenIds(ids.into());
    for (list, expected) in [
        (json!("hi"), vec![text("hi")]),
        (json!(["a", "b"]), vec![text("a"), text("b")]),
        (json!([1, 2]), vec![ids(&[1, 2])]),
        (json!([[3], [4, 5]]), vec![ids(&[3]), ids(&[4, 5])]),
        (json!([]), vec![ids(&[])]),
        (json!(vec!["a"; 100]), (0..16).map(|_| text("a")).collect()),
        (json!(1), vec![]),
        (json!([-1]), vec![]),
        (json!([1, 1u64 << 32]), vec![]),
        (json!([1, "a"]), vec![]),
        (json!([[[1]]]), vec![]),
    ] {
        let sequences = prompt(&json!({"prompt": list})).sequences;
        assert_eq!(sequences.into_iter().map(|sequence| sequence.content).collect::<Vec<_>>(), expected, "{list}");
    }
}

#[test]
fn an_agent_has_the_same_digests_in_all_apis() {
    let schema = json!({"type": "object"});
    let cached = json!({"type": "ephemeral"});
    let call = json!({"id": "1", "type": "function", "function": {"name": "read", "arguments": "{\"n\":1}"}});
    let chat = json!({
        "tools": [{"type": "function", "function": {"name": "read", "parameters": schema}}],
        "reasoning_effort": "high",
        "messages": [
            {"role": "system", "content": "Be brief."},
            {"content": [{"type": "text", "text": "Why?", "cache_control": cached}], "role": "user"},
            {"role": "assistant", "content": null, "reasoning_content": "Hm.", "tool_calls": [call]},
            {"role": "tool", "tool_call_id": "1", "content": "Text"},
        ],
    });
    let messages = json!({
        "tools": [{"name": "read", "input_schema": schema, "cache_control": cached}],
        "output_config": {"effort": "high"},
        "system": [{"type": "text", "text": "x-anthropic-billing-header: 7"}, {"type": "text", "text": "Be brief."}],
        "messages": [
            {"role": "user", "content": "Why?"},
            {"role": "assistant", "content": [
                {"type": "thinking", "thinking": "Hm.", "signature": "s"},
                {"type": "tool_use", "id": "1", "name": "read", "input": {"n": 1}},
            ]},
            {"role": "user", "content": [
                {"type": "tool_result", "tool_use_id": "1", "content": [{"type": "text", "text": "Text"}], "cache_control": cached},
            ]},
        ],
    });
    let responses = json!({
        "tools": [{"type": "function", "name": "read", "parameters": schema}],
        "reasoning": {"effort": "high"},
        "instructions": "Be brief.",
        "input": [
            {"type": "message", "role": "user", "content": [{"type": "input_text", "text": "Why?"}]},
            {"type": "reasoning", "summary": [], "content": [{"type": "reasoning_text", "text": "Hm."}]},
            {"type": "function_call", "call_id": "1", "name": "read", "arguments": "{\"n\":1}"},
            {"type": "function_call_output", "call_id": "1", "output": "Text"},
        ],
    });
    let [chat, mut messages, responses] = [&chat, &messages, &responses].map(prompt);
    let Content::Chat(converted) = &mut messages.sequences[0].content else { panic!("no chat") };
    assert_ne!(std::mem::take(&mut converted.billing_hash), 0);
    assert_eq!(chat.conversation(), messages.conversation());
    assert_eq!(chat.conversation(), responses.conversation());
    assert_eq!(chat.sequences[0].digests.chain, messages.sequences[0].digests.chain);
    let arguments = Value::from(chat.conversation().unwrap().template_arguments.clone());
    assert_eq!(arguments, json!({"reasoning_effort": "high", "enable_thinking": true}));
}

#[test]
fn everything_that_changes_a_prompt_changes_its_digest() {
    let image = |url| json!([{"role": "user", "content": [{"type": "image_url", "image_url": {"url": url}}]}]);
    let changes = [
        ("model", json!("")),
        ("model", json!("adapter")),
        ("cache_salt", json!("s")),
        ("add_generation_prompt", json!(false)),
        ("continue_final_message", json!(true)),
        ("add_special_tokens", json!(true)),
        ("truncate_prompt_tokens", json!(1)),
        ("tools", json!([{}])),
        ("tools", json!([{"defer_loading": true}])),
        ("tools", json!([{"defer_loading": true}, {}])),
        ("tools", json!([{}, {"defer_loading": true}])),
        ("documents", json!([])),
        ("reasoning_effort", json!("low")),
        ("response_format", json!({"type": "json_object"})),
        ("chat_template", json!("")),
        ("chat_template_kwargs", json!({"enable_thinking": false})),
        ("chat_template_kwargs", json!({"enable_thinking": "false"})),
        ("messages", json!([{"role": "system", "content": "hi"}])),
        ("messages", image("a")),
        ("messages", image("b")),
    ];
    let digest = |(name, value): &(&str, Value)| {
        let mut body = json!({"messages": [{"role": "user", "content": "hi"}]});
        body[name] = value.clone();
        prompt(&body).sequences[0].digests.whole
    };
    assert_eq!(changes.iter().map(digest).collect::<BTreeSet<_>>().len(), changes.len());
}

#[test]
fn a_longer_prompt_has_the_checkpoints_of_its_beginning() {
    let text = "word ".repeat(500);
    let first = json!({"role": "user", "content": "hi"});
    for (short, long, shared) in [
        (json!({"prompt": text}), json!({"prompt": text.repeat(2)}), 9),
        (json!({"prompt": text[..300]}), json!({"prompt": text}), 1),
        (json!({"prompt": text.repeat(3)}), json!({"prompt": text.repeat(4)}), 16 + 3),
        (json!({"prompt": vec![7; 600]}), json!({"prompt": vec![7; 900]}), 9),
        (json!({"messages": [first]}), json!({"messages": [first, first]}), 1),
    ] {
        let [short, long] = [&short, &long].map(|body| prompt(body).sequences.remove(0).digests.chain);
        assert_eq!(short.iter().zip(&long).take_while(|(a, b)| a == b).count(), shared);
    }
}

#[test]
fn a_deferred_tool_changes_no_checkpoint() {
    let question = json!([{"role": "user", "content": "hi"}]);
    for (field, tool, deferred) in [
        ("messages", json!({"function": {"name": "a"}}), json!({"function": {"name": "b", "defer_loading": true}})),
        ("messages", json!({"function": {"name": "a"}}), json!({"function": {"name": "b"}, "defer_loading": true})),
        ("messages", json!({"name": "a", "input_schema": {}}), json!({"name": "b", "defer_loading": true})),
        ("input", json!({"type": "function", "name": "a"}), json!({"type": "function", "defer_loading": true})),
        ("input", json!({"type": "function", "name": "a"}), json!({"type": "mcp", "defer_loading": true})),
    ] {
        let digests = |tools: Value| prompt(&json!({field: question, "tools": tools})).sequences.remove(0).digests;
        let before = digests(json!([tool]));
        let after = digests(json!([deferred, tool]));
        assert_eq!(before.chain, after.chain, "{deferred}");
        assert_eq!(before.conversation, after.conversation, "{deferred}");
        assert_ne!(before.whole, after.whole, "{deferred}");
    }
}

#[test]
fn only_known_types_of_parts_are_media() {
    for (part, is_media, needs_engine) in [
        (json!({"type": "thinking", "thinking": "Hm."}), false, false),
        (json!({"type": "thinking", "thinking": [{"type": "text", "text": "Hm."}]}), false, true),
        (json!({"type": "tool_reference", "name": "a"}), false, true),
        (json!({"type": "unheard_of"}), false, true),
        (json!({"type": "input_audio", "input_audio": {}}), true, true),
        (json!({"image_url": "a"}), true, true),
    ] {
        let prompt = prompt(&json!({"messages": [{"role": "assistant", "content": [part]}]}));
        let chat = prompt.conversation().unwrap();
        assert_eq!(chat.first_media().is_some(), is_media, "{part}");
        assert_eq!(chat.needs_engine(), needs_engine, "{part}");
    }
}

#[test]
fn reads_the_native_requests_of_sglang() {
    assert_eq!(prompt(&json!({"text": "hi", "image_data": []})).sequences[0].content, Content::Text("hi".into()));
    let batch = prompt(&json!({"input_ids": [[1], [2]], "lora_path": ["a", "a"]}));
    assert_eq!((batch.sequences.len(), &*batch.model), (2, ":a"));
    for (start, limit) in [(-1, None), (40, Some(40))] {
        let scored = prompt(&json!({"text": "hi", "return_logprob": true, "logprob_start_len": start}));
        assert_eq!(scored.max_cached_tokens, limit);
    }
    for unpredictable in
        [json!({"text": "hi", "image_data": "a"}), json!({"text": ["a", "b"], "lora_path": ["a", null]})]
    {
        assert_eq!(prompt(&unpredictable).api, Api::Unknown);
    }
}

#[test]
fn an_extra_key_and_a_salt_both_separate_caches() {
    let pairs = [("", ""), ("a", ""), ("", "a"), ("a", "a"), ("b", "a"), ("aa", "")];
    let salts =
        pairs.map(|(key, salt)| prompt(&json!({"text": "hi", "extra_key": key, "cache_salt": salt})).cache_salt);
    assert_eq!(BTreeSet::from(salts).len(), pairs.len());
}

#[test]
fn the_tools_and_calls_of_coding_agents_become_functions() {
    let patch =
        json!({"type": "custom", "name": "patch", "format": {"type": "grammar", "syntax": "lark", "definition": "a"}});
    let files = json!({"type": "namespace", "name": "files", "tools": [{"type": "function", "name": "read"}, patch]});
    let call = json!({"type": "custom_tool_call", "call_id": "1", "namespace": "files", "name": "patch", "input": "b"});
    let coder = prompt(&json!({"input": [call], "tools": [files]}));
    let chat = coder.conversation().unwrap();
    let [read, patch] = chat.tools() else { panic!("{:?}", chat.tools) };
    assert_eq!([&read["function"]["name"], &patch["function"]["name"]], ["files__read", "files__patch"]);
    assert_eq!(patch["function"]["description"], "The `input` argument must match this lark grammar:\na");
    let function = json!({"name": "files__patch", "arguments": r#"{"input":"b"}"#});
    assert_eq!(chat.messages[0]["tool_calls"][0]["function"], function);
    assert!(chat.can_be_rendered_on_node() && chat.needs_engine());
}

#[test]
fn a_later_system_message_can_be_rendered_unless_it_changes_the_tools() {
    for (block, can_be_rendered) in
        [(json!({"type": "text", "text": "b"}), true), (json!({"type": "tool_removal"}), false)]
    {
        let messages = json!([{"role": "user", "content": "a"}, {"role": "system", "content": [block]}]);
        let agent = prompt(&json!({"messages": messages, "tools": [{"name": "f", "input_schema": {}}]}));
        let chat = agent.conversation().unwrap();
        assert_eq!((chat.can_be_rendered_on_node(), chat.needs_engine()), (can_be_rendered, true));
        assert_eq!(chat.tools()[0]["function"]["parameters"], json!({"type": "object"}));
    }
}

#[test]
fn only_the_responses_api_passes_unset_variables_to_the_template() {
    for (field, input, count) in [("messages", json!([]), 1), ("input", json!("hi"), 3)] {
        let prompt = prompt(&json!({field: input, "chat_template_kwargs": {"a": null, "b": "auto", "c": false}}));
        assert_eq!(prompt.conversation().unwrap().template_arguments.len(), count, "{field}");
    }
}

#[test]
fn tools_whose_conversion_would_multiply_the_body_are_not_converted() {
    for (name_bytes, members, api) in [(256, 1_024, Api::Responses), (257, 1, Api::Unknown), (1, 1_025, Api::Unknown)] {
        let members = vec![json!({"type": "custom", "name": "f"}); members];
        let namespace = json!({"type": "namespace", "name": "n".repeat(name_bytes), "tools": members});
        assert_eq!(prompt(&json!({"input": "hi", "tools": [namespace]})).api, api, "{name_bytes}");
    }
}

#[test]
fn a_chat_that_lacks_something_has_another_digest_than_one_that_never_had_it() {
    let plain = json!({"system": "s", "messages": [{"role": "user", "content": "hi"}]});
    let mut lossy = plain.clone();
    lossy["tools"] = json!([]);
    assert_ne!(prompt(&plain).sequences[0].digests.whole, prompt(&lossy).sequences[0].digests.whole);
}
