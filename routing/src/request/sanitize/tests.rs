use super::*;
use prefixd_kinds::instructions::field;
use prefixd_net::environment;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Map, Value};

fn usual() -> Rules {
    Rules { removes_instructions: true, ..Rules::default() }
}

/// Sanitizes a body in pieces of several sizes, which must not matter.
fn sanitized(rules: impl Fn() -> Rules, body: impl AsRef<[u8]>) -> Result<String, Violation> {
    let in_pieces_of = |size| {
        let mut sanitizer = Sanitizer::new(rules());
        let mut output = Vec::new();
        for piece in body.as_ref().chunks(size) {
            output.extend(sanitizer.push(piece, false)?);
        }
        output.extend(sanitizer.push(&[], true)?);
        Ok(String::from_utf8(output).unwrap())
    };
    assert_eq!(in_pieces_of(1), in_pieces_of(usize::MAX));
    in_pieces_of(7)
}

#[test]
fn removes_instructions_from_bodies_that_only_an_engine_can_parse() {
    let padded = format!(r#"{{"a":1,{}"priority":1}}"#, " ".repeat(100_000));
    for (body, expected) in [
        (r#"{"a":NaN,"priority":-1}"#, r#"{"a":NaN}"#),
        (r#"{"\ud83d":1,"priority":1,"b":2}"#, r#"{"\ud83d":1,"b":2}"#),
        ("\u{feff}{\"priority\":1}", "\u{feff}{}"),
        (
            r#"{"vllm_xargs":{"kv_transfer_params":"x"},"vllm_xargs":{"a":1}}"#,
            r#"{"vllm_xargs":{},"vllm_xargs":{"a":1}}"#,
        ),
        (&padded, r#"{"a":1}"#),
        (r#"{"a":1,"prio"#, r#"{"a":1,"prio"#),
        (r#"--b{"priority":1}"#, r#"--b{"priority":1}"#),
    ] {
        let output = sanitized(usual, body).unwrap();
        assert_eq!((output.replace(' ', "").as_str(), output.len()), (expected, body.len()));
    }
    for utf16 in [b"{\0\"\0a\0", b"\0{\0\"\0a", b"\xff\xfe{\0\"\0", b" \0{\0\"\0", b"{\0\0\0\"\0"] {
        assert_eq!(sanitized(usual, utf16), Err(Violation::NotUtf8));
    }
    let lone_surrogate = r#"{"cache_salt": "\ud83d"}"#;
    assert_eq!(sanitized(usual, lone_surrogate).unwrap(), lone_surrogate);
    let grpc_frame = "\0\0\0\0{\x08\"";
    assert_eq!(sanitized(usual, grpc_frame).unwrap(), grpc_frame);
}

#[test]
fn removes_only_the_instructions_from_nested_objects() {
    let long = format!(r#"{{"vllm_xargs":{{X,"priority":"{}"}}}}"#, "a".repeat(100_000));
    for (body, instruction) in [
        (&*long, "kv_transfer_params"),
        (r#"{"sampling_params":{"n":1,"extra_args":{X,"a":[{}]}},X,"b":2}"#, "kv_transfer_params"),
        (r#"{"parameters":{"sampling_params":[],X,"stream":false},X,"session_params":null}"#, "rid"),
        (r#"{"sampling_params":[null,[1],{},{"custom_params":{X,"a":1}}],"b":2}"#, "supernode_peer"),
    ] {
        let hostile = body.replace('X', &format!(r#""{instruction}": {{"a": 1}}"#));
        let output = sanitized(usual, &hostile).unwrap();
        assert_eq!(output.replace(' ', ""), body.replace("X,", ""));
        assert_eq!(output.len(), hostile.len());
    }
    assert_eq!(sanitized(usual, r#"{"parameters": {"session_params": {"id": "a"}}}"#), Err(Violation::Session));
    assert_eq!(sanitized(usual, r#"{"parameters": {"cache_salt": "prefixd-1"}}"#), Err(Violation::ReservedSalt));
}

#[test]
fn agrees_with_a_parser_on_random_objects() {
    let seed = environment::random();
    println!("seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let long = "n".repeat(600);
    let names = [
        "model",
        "priority",
        r"prio\u0072ity",
        "kv_transfer_params",
        r#"a\",\"priority"#,
        "cache_salt",
        "sampling_params",
        "vllm_xargs",
        &long,
    ];
    let values = ["1", r#""\\""#, r#""\"},""#, r#"{"priority": [1, {"a": "]"}]}"#, "[[], {}]", " null\n"];
    for _ in 0..500 {
        let mut fields = Vec::new();
        for _ in 0..rng.random_range(0..5) {
            fields.push(format!(r#""{}" :{}"#, names.choose(&mut rng).unwrap(), values.choose(&mut rng).unwrap()));
        }
        let body = format!(" {{{}}}\n", fields.join(", "));
        assert_eq!(sanitized(Rules::default, &body).unwrap(), body);
        let mut expected: Map<String, Value> = serde_json::from_str(&body).unwrap();
        expected.retain(|name, _| !INSTRUCTIONS.contains(&name.as_str()));
        assert_eq!(serde_json::from_str(&sanitized(usual, &body).unwrap()).ok(), Some(expected), "{body}");
    }
}

#[test]
fn the_salt_of_a_key_is_combined_with_that_of_the_body_and_cannot_be_forged() {
    let salted = |salt: &str, body| {
        let output = sanitized(|| Rules { salt: Some(salt.into()), ..usual() }, body).unwrap();
        output.parse::<Value>().unwrap().to_string()
    };
    assert_eq!(salted("a", "{}"), salted("a", r#"{"cache_salt": null}"#));
    assert_ne!(salted("a", "{}"), salted("b", "{}"));
    assert_ne!(salted("a", "{}"), salted("a", r#"{"cache_salt": "user"}"#));
    for forged in [&salted("a", "{}"), r#"{"cache_salt": ["\u0070refixd-1"]}"#] {
        assert_eq!(sanitized(usual, forged), Err(Violation::ReservedSalt));
    }
}

#[test]
fn fields_of_the_router_replace_those_of_the_client() {
    let rules = || Rules { fields: vec![field("cache_salt", &"new"), field("rank", &1)], ..Rules::default() };
    let output = sanitized(rules, r#"{"cache_salt": "old", "text": "}"}"#).unwrap();
    assert_eq!(output.replace(' ', ""), r#"{"text":"}","cache_salt":"new","rank":1}"#);
}
