//! Chooses the parser for a body, by the request's path or else by the body's shape.

use crate::request::fields::{Fields, Invalid};
use crate::request::memory::ParseMemory;
use crate::request::prompt::{Api, Content, Conversation, Digests, MessageShape, Prompt, Role, Sequence, Truncation};
use crate::request::{cache_options, chat, completions, messages, responses};
use bytes::Bytes;
use prefixd_kinds::Kind;
use prefixd_kinds::profile::Purpose;
use serde_json::Value;

/// Fields that only embeddings, scores and reranking have.
const POOLING_FIELDS: [&str; 5] = ["encoding_format", "dimensions", "query", "queries", "text_1"];
/// Fields that ask for the text of the prompt in the response.
const ECHO_FIELDS: [&str; 3] = ["echo", "return_prompt_text", "enable_response_messages"];
/// Fields that limit the tokens of an answer, in the order of their precedence.
const ANSWER_LIMIT_FIELDS: [&str; 3] = ["max_completion_tokens", "max_output_tokens", "max_tokens"];

/// API of a path; [`Api::Unknown`] if the path is not recognized.
pub(crate) fn api_of_path(path: &str) -> Api {
    let path = path.split('?').next().unwrap_or_default().trim_end_matches('/');
    match path.rsplit('/').next().unwrap_or_default() {
        "completions" if path.ends_with("/chat/completions") => Api::Chat,
        "completions" => Api::Completions,
        "responses" => Api::Responses,
        "messages" => Api::Messages,
        "embeddings" | "pooling" | "classify" | "score" | "rerank" | "tokenize" | "detokenize" | "count_tokens"
        | "render" | "cancel" => Api::Other,
        _ => match Kind::find_native_path(path) {
            Some((_, Purpose::Chat)) => Api::Chat,
            Some((_, Purpose::Completion)) => Api::Completions,
            Some((_, Purpose::OtherInference | Purpose::Query)) => Api::Other,
            _ => Api::Unknown,
        },
    }
}

/// Parses a body. Returns `None` if the body is not a JSON object. An unrecognized object yields [`Api::Unknown`].
pub(crate) fn parse(body: Bytes, api: Api, memory: Option<ParseMemory>) -> Option<Prompt> {
    // Engines accept a byte order mark.
    let body = body.slice_ref(body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&body));
    let mut fields = Fields::new(&body, memory)?;
    let Ok(model) = fields.get("model") else {
        let memory = fields.memory.filter(|memory| memory.refused_bytes.is_some())?;
        return Some(Prompt { memory: Some(memory), ..Prompt::default() });
    };
    let answers = fields.get::<u32>("n");
    let answer_limit = ANSWER_LIMIT_FIELDS.iter().find_map(|name| fields.get::<u32>(name).ok().flatten());
    let mut prompt = Prompt {
        api,
        model: model.unwrap_or_default(),
        previous_response_id: fields.get("previous_response_id").ok().flatten(),
        reads_cache: !fields.has("prompt_logprobs"),
        returns_text: ECHO_FIELDS.iter().any(|name| may_be_true(&mut fields, name)),
        has_transfer_params: fields.has("kv_transfer_params"),
        has_request_id: fields.has("request_id"),
        is_background: may_be_true(&mut fields, "background"),
        has_several_answers: !matches!(answers, Ok(None | Some(1))) || may_be_true(&mut fields, "use_beam_search"),
        max_answer_tokens: answer_limit.unwrap_or(0),
        answers: answers.ok().flatten().unwrap_or(0),
        stream: fields.get("stream").ok().flatten(),
        body: body.clone(),
        ..Prompt::default()
    };
    if api == Api::Other && prompt.model.is_empty() {
        // Ollama's command line names the model of a query in this field.
        prompt.model = fields.get("name").ok().flatten().unwrap_or_default();
    }
    if read_sequences(&mut prompt, &mut fields).is_err() {
        prompt.api = Api::Unknown;
    }
    Some(Prompt { memory: fields.memory, ..prompt })
}

/// The prompt of a completion with these token ids.
pub(crate) fn completion_of(model: &str, cache_salt: &str, token_ids: &[u32]) -> Option<Prompt> {
    let mut prompt = parse(Bytes::from_static(br#"{"prompt": []}"#), Api::Completions, None)?;
    prompt.model = model.to_owned();
    prompt.cache_salt = cache_salt.to_owned();
    let content = Content::TokenIds(token_ids.into());
    prompt.sequences = vec![Sequence { digests: Digests::new(&prompt, &content, None), content }];
    Some(prompt)
}

/// True unless a field is absent or false. Engines also accept strings and numbers as booleans.
fn may_be_true(fields: &mut Fields<'_>, name: &str) -> bool {
    !matches!(fields.get::<bool>(name), Ok(None | Some(false)))
}

fn read_sequences(prompt: &mut Prompt, fields: &mut Fields<'_>) -> Result<(), Invalid> {
    let is_pooling = prompt.api == Api::Unknown && POOLING_FIELDS.iter().any(|name| fields.has(name));
    // A known path decides, whatever other fields the body has.
    let is_possible = |apis: &[Api]| prompt.api == Api::Unknown || apis.contains(&prompt.api);
    let one = |mut conversation: Conversation| {
        conversation.shapes = conversation.messages().iter().map(MessageShape::of).collect();
        vec![Content::Chat(Box::new(conversation))]
    };
    let (api, contents) = if prompt.api == Api::Other || is_pooling {
        (Api::Other, Vec::new())
    } else if fields.has("messages") && is_possible(&[Api::Chat, Api::Messages]) {
        let list = fields.list("messages")?;
        let tools = fields.list("tools")?;
        match prompt.api == Api::Messages || prompt.api == Api::Unknown && messages::has_shape(fields, &list, &tools) {
            true => (Api::Messages, one(messages::parse(fields, list, tools)?)),
            false => (Api::Chat, one(chat::parse(fields, list, tools)?)),
        }
    } else if is_possible(&[Api::Responses])
        && let Some(input) = fields.value("input")?
    {
        match input.as_array().is_some_and(|items| !items.iter().all(Value::is_object)) {
            true => (Api::Other, Vec::new()),
            false => (Api::Responses, one(responses::parse(fields, input)?)),
        }
    } else if is_possible(&[Api::Completions])
        && let Some(conversation) = chat::of_system_and_prompt(fields)
    {
        (Api::Completions, one(conversation))
    } else if is_possible(&[Api::Completions]) {
        let prompts = completions::parse(fields)?;
        prompt.omitted = prompts.omitted;
        (Api::Completions, prompts.first)
    } else {
        return Err(Invalid);
    };
    if let [Content::Chat(chat)] = &contents[..] {
        // Chat templates get the arguments of tool calls as values.
        let calls = chat.messages().iter().filter_map(|message| message["tool_calls"].as_array()).flatten();
        calls
            .filter_map(|call| call["function"]["arguments"].as_str())
            .try_for_each(|json| fields.reserve_value(json))?;
    }
    prompt.api = api;
    cache_options::read(prompt, fields)?;
    prompt.add_special_tokens = fields.get("add_special_tokens")?.unwrap_or(api == Api::Completions);
    prompt.truncation = truncation(fields)?;
    let cache = fields.memory.as_ref().map(|memory| memory.reserved.segment_cache());
    let sequence = |content| Sequence { digests: Digests::new(prompt, &content, cache.clone()), content };
    prompt.sequences = contents.into_iter().map(sequence).collect();
    prompt.system_prompt_bytes = system_prompt_bytes(prompt).unwrap_or(0);
    Ok(())
}

/// See [`Prompt::system_prompt_bytes`].
fn system_prompt_bytes(prompt: &Prompt) -> Option<usize> {
    let chat = prompt.conversation()?;
    let tools = chat.tools.as_ref()?;
    if chat.shapes.iter().any(|message| message.role == Role::Assistant) {
        return None;
    }
    let instructions = chat.shapes.iter().take_while(|message| message.role != Role::User).count();
    let end = prompt.sequences.first()?.digests.chain.iter().find(|at| at.messages == Some(instructions));
    Some(end.map_or_else(|| tools.to_string().len(), |checkpoint| checkpoint.bytes))
}

fn truncation(fields: &mut Fields<'_>) -> Result<Option<Truncation>, Invalid> {
    let is_automatic = fields.get::<String>("truncation").is_ok_and(|mode| mode.as_deref() == Some("auto"));
    let limit = fields.get::<i64>("truncate_prompt_tokens")?.or(is_automatic.then_some(-1));
    let cuts_left = fields.get::<String>("truncation_side")?.map(|side| side == "left");
    Ok(limit.map(|limit| Truncation { max_tokens: limit.try_into().ok(), cuts_left }))
}
