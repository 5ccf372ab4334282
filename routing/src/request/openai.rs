//! Parser for the chat and completion requests of the OpenAI API.

use crate::request::prompt::{Content, Conversation, Prompt};
use serde::Deserialize;
use serde::de::value::SeqAccessDeserializer;
use serde::de::{self, Deserializer, IgnoredAny, SeqAccess, Visitor};
use serde_json::{Map, Value};
use std::fmt;

/// Fields of a body that decide its prompt.
#[derive(Deserialize)]
struct Body {
    #[serde(default)]
    model: String,
    #[serde(default)]
    messages: Value,
    prompt: Option<Completion>,
    tools: Option<Value>,
    add_generation_prompt: Option<bool>,
    #[serde(default)]
    continue_final_message: bool,
    chat_template_kwargs: Option<Map<String, Value>>,
    cache_salt: Option<String>,
    previous_response_id: Option<String>,
}

/// Prompt of a completion request. If it has several, only the first one counts.
enum Completion {
    Text(String),
    TokenIds(Vec<u32>),
}

/// Parses a body. Fails if it isn't JSON, or has other types than the API.
pub(crate) fn parse(body: &[u8]) -> Result<Prompt, serde_json::Error> {
    let mut body: Body = serde_json::from_slice(body)?;
    let content = match body.prompt {
        Some(Completion::TokenIds(ids)) => Content::TokenIds(ids.into()),
        Some(Completion::Text(text)) => Content::Text(text),
        None => Content::Chat(Conversation {
            has_media: truncate_at_media(&mut body.messages),
            messages: body.messages,
            tools: body.tools,
            add_generation_prompt: body.add_generation_prompt.unwrap_or(!body.continue_final_message),
            continue_final_message: body.continue_final_message,
            template_arguments: body.chat_template_kwargs,
        }),
    };
    Ok(Prompt {
        model: body.model,
        content,
        cache_salt: body.cache_salt.unwrap_or_default(),
        previous_response_id: body.previous_response_id,
        memory: None,
    })
}

/// Removes the first message with more than text, and all after it. Returns true if there was one.
fn truncate_at_media(messages: &mut Value) -> bool {
    let Value::Array(messages) = messages else { return false };
    messages.iter().position(|message| !is_text(message)).inspect(|first| messages.truncate(*first)).is_some()
}

impl<'de> Deserialize<'de> for Completion {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(PromptVisitor)
    }
}

/// Reads a prompt in one pass. An untagged enum would first copy all of it, whatever it contains.
struct PromptVisitor;

impl<'de> Visitor<'de> for PromptVisitor {
    type Value = Completion;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a text, a list of token ids, or a list of these")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Completion, E> {
        Ok(Completion::Text(text.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Completion, A::Error> {
        match list.next_element()? {
            None => Ok(Completion::TokenIds(Vec::new())),
            Some(FirstElement::Prompt(first)) => IgnoredAny.visit_seq(list).map(|_| first),
            Some(FirstElement::TokenId(first)) => {
                let mut ids = vec![first];
                while let Some(id) = list.next_element()? {
                    ids.push(id);
                }
                Ok(Completion::TokenIds(ids))
            }
        }
    }
}

/// First element of a list, which tells whether the list is one prompt or several.
enum FirstElement {
    TokenId(u32),
    Prompt(Completion),
}

impl<'de> Deserialize<'de> for FirstElement {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(FirstElementVisitor)
    }
}

struct FirstElementVisitor;

impl<'de> Visitor<'de> for FirstElementVisitor {
    type Value = FirstElement;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a token id, a text, or a list of token ids")
    }

    fn visit_u64<E: de::Error>(self, id: u64) -> Result<FirstElement, E> {
        u32::try_from(id).map(FirstElement::TokenId).map_err(E::custom)
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<FirstElement, E> {
        PromptVisitor.visit_str(text).map(FirstElement::Prompt)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, ids: A) -> Result<FirstElement, A::Error> {
        Vec::deserialize(SeqAccessDeserializer::new(ids)).map(|ids| FirstElement::Prompt(Completion::TokenIds(ids)))
    }
}

fn is_text(message: &Value) -> bool {
    match message.get("content") {
        Some(Value::Array(parts)) => parts.iter().all(|part| part["type"] == "text"),
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_all_forms_of_prompts() {
        let (text, ids) = (|text: &str| Content::Text(text.into()), |ids: &[u32]| Content::TokenIds(ids.into()));
        for (prompt, expected) in [
            (r#""hi""#, text("hi")),
            (r#"["a", "b"]"#, text("a")),
            ("[1, 2]", ids(&[1, 2])),
            ("[[3], [4, 5]]", ids(&[3])),
            ("[]", ids(&[])),
        ] {
            assert_eq!(parse(format!(r#"{{"prompt": {prompt}}}"#).as_bytes()).unwrap().content, expected, "{prompt}");
        }
        assert!(matches!(parse(br#"{"prompt": null}"#).unwrap().content, Content::Chat(_)));
    }

    #[test]
    fn rejects_other_prompts() {
        for prompt in
            ["1", "[-1]", "[4294967296]", "[1, 4294967296]", r#"[1, "a"]"#, r#"[["a"]]"#, "[[[1]]]", r#"["a", "#]
        {
            assert!(parse(format!(r#"{{"prompt": {prompt}}}"#).as_bytes()).is_err(), "{prompt}");
        }
    }

    #[test]
    fn leaves_out_messages_from_the_first_image_on() {
        let body = r#"{"model": "m", "stream": true, "messages": [
            {"role": "system", "content": "s"},
            {"role": "user", "content": [{"type": "text", "text": "t"}]},
            {"role": "user", "content": [{"type": "text", "text": "t"}, {"type": "image_url", "image_url": {"url": "u"}}]},
            {"role": "assistant", "content": null}]}"#;
        let Content::Chat(chat) = parse(body.as_bytes()).unwrap().content else { panic!("no chat") };
        assert_eq!((chat.messages.as_array().unwrap().len(), chat.has_media), (2, true));
        for wrong in ["", "[]", "{\"model\": 1}", "{\"prompt\": {}}"] {
            assert!(parse(wrong.as_bytes()).is_err(), "{wrong}");
        }
        assert!(parse(b"{\"messages\": 1}").is_ok());
    }
}
