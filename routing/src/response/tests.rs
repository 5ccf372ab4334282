use super::*;

fn stream(events: &[&str]) -> String {
    events.iter().map(|data| format!("event: any\r\ndata: {data}\r\n\r\n")).collect()
}

/// The first signal of a text that is read in pieces of a size.
fn first_signal(reader: &mut Reader, text: &str, size: usize) -> Signal {
    let signals: Vec<Signal> = text.as_bytes().chunks(size).map(|piece| reader.read(piece)).collect();
    signals.into_iter().find(|signal| *signal != Signal::None).unwrap_or(Signal::None)
}

#[test]
fn events_before_the_prefill_are_no_tokens() {
    let long =
        format!(r#"{{"response":{{"id":"resp_1","instructions":"{}"}},"type":"response.created"}}"#, "a".repeat(9_000));
    let rows: [(Api, &[&str], &str); 5] = [
        (
            Api::Chat,
            &[r#"{"choices":[{"delta":{"role":"assistant","content":""}}]}"#],
            r#"{"choices":[{"delta":{"content":"error"}}]}"#,
        ),
        (Api::Completions, &[], r#"{"choices":[{"text":"a"}]}"#),
        (
            Api::Responses,
            &[&long, r#"{"type":"response.in_progress","response":{"error":null}}"#],
            r#"{"type":"response.output_text.delta"}"#,
        ),
        (Api::Messages, &[r#"{"type":"message_start"}"#, r#"{"type": "ping"}"#], r#"{"type":"content_block_start"}"#),
        (Api::Messages, &[r#"{"message":{"type":"message"},"type":"message_start"}"#], r#"{"type":"message_delta"}"#),
    ];
    for (api, preamble, token) in rows {
        for size in [1, 7, 100_000] {
            let mut reader = Reader::new(api, Form::Events);
            assert_eq!(first_signal(&mut reader, &(stream(preamble) + ": ping\n\n"), size), Signal::None, "{api:?}");
            assert_eq!(first_signal(&mut reader, &stream(&[token]), size), Signal::FirstToken, "{api:?}");
            assert_eq!(reader.read(b": ping\n\n"), Signal::None);
            assert_eq!(reader.read(stream(&[token]).as_bytes()), Signal::Progress);
            assert_eq!(reader.finish().error, None);
        }
    }
}

#[test]
fn finds_errors_before_and_after_the_first_token() {
    for (api, error, status) in [
        (Api::Chat, r#"{"error":{"message":"full","code":503}}"#, 503),
        (Api::Chat, r#"{"error":{"type":"invalid_request_error","code":"context_length_exceeded"}}"#, 400),
        (Api::Completions, r#"{"object":"error","code":429}"#, 429),
        (Api::Responses, r#"{"response":{"error":{"code":"server_error"}},"type":"response.failed"}"#, 500),
        (Api::Responses, r#"{"type":"error","code":"rate_limit_exceeded"}"#, 429),
        (Api::Messages, r#"{"type":"error","error":{"type":"overloaded_error"}}"#, 503),
    ] {
        let mut refused = Reader::new(api, Form::Events);
        assert_eq!(first_signal(&mut refused, &stream(&[error]), 5), Signal::Error(status), "{error}");
        let mut broken = Reader::new(api, Form::Events);
        let text = stream(&["{}"; 1_000]) + &stream(&[error, "[DONE]"]);
        assert_eq!(first_signal(&mut broken, &text, 50), Signal::FirstToken);
        assert_eq!(broken.finish().error, Some(status), "{error}");
        assert!(broken.tail.len() <= 2 * TAIL_BYTES);
    }
}

#[test]
fn reads_the_usage_of_each_api() {
    let chat = r#"{"text":"\"usage\":{}","usage":{"prompt_tokens":9,"completion_tokens":2,"prompt_tokens_details":{"cached_tokens":4}}}"#;
    let responses =
        r#"{"usage": {"input_tokens":9,"input_tokens_details":{"cached_tokens":4},"output_tokens":2},"user":null}"#;
    let messages = stream(&[
        r#"{"type":"message_start","message":{"usage":{"input_tokens":5,"cache_read_input_tokens":4,"output_tokens":0}}}"#,
        r#"{"type":"message_delta","usage":{"output_tokens":2}}"#,
    ]);
    for (api, form, body) in [
        (Api::Chat, Form::Whole, " ".repeat(10_000) + chat),
        (Api::Chat, Form::Events, stream(&[r#"{"usage":null}"#, chat, "[DONE]"])),
        (Api::Responses, Form::Whole, responses.to_owned()),
        (Api::Messages, Form::Events, messages),
    ] {
        let mut reader = Reader::new(api, form);
        first_signal(&mut reader, &body, 3_000);
        let expected = Usage { prompt_tokens: Some(9), cached_tokens: Some(4), output_tokens: Some(2) };
        assert_eq!(reader.finish().usage, expected, "{api:?}, {form:?}");
    }
}

#[test]
fn an_interrupted_message_has_an_unknown_number_of_output_tokens() {
    let start = r#"{"type":"message_start","message":{"usage":{"input_tokens":5,"output_tokens":0}}}"#;
    for tokens in [1, 1_000] {
        let mut reader = Reader::new(Api::Messages, Form::Events);
        reader.read(stream(&[start]).as_bytes());
        reader.read(stream(&[r#"{"type":"content_block_delta"}"#]).repeat(tokens).as_bytes());
        assert_eq!(reader.finish().usage, Usage { prompt_tokens: Some(5), ..Usage::default() }, "{tokens} tokens");
    }
}

#[test]
fn finds_the_id_of_a_stored_response() {
    for (body, id) in [
        (r#"{"id":"resp_1","object":"response"}"#, Some("resp_1")),
        ("event: response.created\ndata: {\"response\": {\"id\": \"resp_2\",", Some("resp_2")),
        (r#"{"id":"chatcmpl-1","content":"resp_3"}"#, None),
        (r#"{"id":"resp_"#, None),
    ] {
        let mut reader = Reader::new(Api::Responses, Form::Whole);
        let mut ids = Vec::new();
        for byte in body.bytes() {
            reader.read(&[byte]);
            ids.extend(reader.take_id());
        }
        assert_eq!(ids, Vec::from_iter(id), "{body}");
    }
}

#[test]
fn reads_lines_of_json() {
    let token = "{\"message\":{\"role\":\"assistant\",\"content\":\"a\"},\"done\":false}\n";
    let error = "{\"error\":\"the runner has stopped\"}\n";
    let reader = || Reader::new(Api::Chat, Form::of(Some("application/x-ndjson"), None));
    assert_eq!(first_signal(&mut reader(), error, 5), Signal::Error(500));
    for (end, error, is_complete) in [(error, Some(500), false), ("{\"done\":true}\n", None, true)] {
        let mut reader = reader();
        assert_eq!(first_signal(&mut reader, &[token, end].concat(), 5), Signal::FirstToken);
        let ending = reader.finish();
        assert_eq!(ending, Ending { error, is_complete, usage: Usage::default(), ..ending });
    }
}

#[test]
fn any_byte_of_a_compressed_stream_is_a_token() {
    for (content_type, coding, expected) in [
        ("text/event-stream", "gzip", Signal::FirstToken),
        ("text/event-stream", "identity", Signal::None),
        ("application/json", "gzip", Signal::None),
    ] {
        let mut reader = Reader::new(Api::Chat, Form::of(Some(content_type), Some(coding)));
        assert_eq!(reader.read(b""), Signal::None);
        assert_eq!(reader.read(b"x"), expected, "{content_type}, {coding}");
    }
}

#[test]
fn keeps_the_end_of_the_body_wherever_pieces_end() {
    let body: Vec<u8> = (0..=250).cycle().take(20_000).collect();
    for size in [7, 1_500, TAIL_BYTES, 5_000] {
        let mut reader = Reader::new(Api::Chat, Form::Whole);
        let mut length = 0;
        for piece in body.chunks(size) {
            reader.read(piece);
            length += piece.len();
            assert!(body[..length].ends_with(reader.tail()), "pieces of {size} bytes");
            assert!((length.min(TAIL_BYTES)..=2 * TAIL_BYTES).contains(&reader.tail().len()), "pieces of {size} bytes");
        }
    }
}

#[test]
fn an_opening_event_is_a_token_only_if_it_has_output() {
    for (api, event, expected) in [
        (Api::Chat, r#"{"choices":[{"delta":{"role":"assistant","content":"a"}}]}"#, Signal::FirstToken),
        (Api::Chat, r#"{"choices":[{"delta":{"role":"assistant"},"finish_reason":"stop"}]}"#, Signal::FirstToken),
        (Api::Unknown, r#"{"type":"response.created"}"#, Signal::None),
        (Api::Unknown, r#"{"type":"message_start"}"#, Signal::None),
    ] {
        assert_eq!(Reader::new(api, Form::Events).read(stream(&[event]).as_bytes()), expected, "{event}");
    }
}

#[test]
fn only_an_abort_without_output_is_empty() {
    for (json, expected) in [
        (r#"{"choices":[{"text":"","finish_reason":"abort","prompt_token_ids":[1]}]}"#, true),
        (r#"{"choices": [{"finish_reason": "abort"}], "usage": {"completion_tokens": 0}}"#, true),
        (r#"{"choices":[{"text":"","finish_reason":"abort","token_ids":[7]}]}"#, false),
        (r#"{"choices":[{"text":"","finish_reason":"abort"},{"text":"a"}]}"#, false),
        (r#"{"choices":[{"text":"","finish_reason":"stop"}]}"#, false),
    ] {
        for (form, body) in [(Form::Whole, json.to_owned()), (Form::Events, stream(&[json]))] {
            let mut reader = Reader::new(Api::Completions, form);
            reader.read(body.as_bytes());
            assert_eq!(reader.take_empty_abort(), expected, "{body}");
        }
    }
}
