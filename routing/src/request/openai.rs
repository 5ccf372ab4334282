//! Requests of the OpenAI API, as far as their prompt matters.

use crate::request::memory::HeldBytes;
use serde::Deserialize;
use serde::de::value::SeqAccessDeserializer;
use serde::de::{self, Deserializer, IgnoredAny, SeqAccess, Visitor};
use serde_json::{Map, Value};
use std::fmt;

/// Body of a chat or completion request. Other fields are ignored.
#[derive(Debug, Default, Deserialize)]
pub struct OpenAiRequest {
    /// Model or adapter.
    #[serde(default)]
    pub model: String,
    /// Messages of a chat, up to the first one with an image or the like, whose tokens aren't known.
    #[serde(default)]
    pub messages: Value,
    /// True if such messages were left out.
    #[serde(skip)]
    pub has_media: bool,
    /// Prompt of a completion.
    pub prompt: Option<Prompt>,
    /// Tools of a chat.
    pub tools: Option<Value>,
    /// True if the prompt ends with the beginning of an answer.
    pub add_generation_prompt: Option<bool>,
    /// True if the last message is to be continued.
    #[serde(default)]
    pub continue_final_message: bool,
    /// Further arguments of the chat template.
    pub chat_template_kwargs: Option<Map<String, Value>>,
    /// Cache salt.
    pub cache_salt: Option<String>,
    /// Memory that is reserved for this request.
    #[serde(skip)]
    pub memory: Option<HeldBytes>,
}

/// Prompt of a completion request. If it has several, only the first one counts.
#[derive(Debug)]
pub enum Prompt {
    /// Text.
    Text(String),
    /// Token ids.
    TokenIds(Vec<u32>),
}

impl OpenAiRequest {
    /// Parses a body.
    ///
    /// # Errors
    /// A body that isn't JSON, or has other types than the API.
    pub fn parse(body: &[u8]) -> Result<Self, serde_json::Error> {
        let mut request: Self = serde_json::from_slice(body)?;
        if let Value::Array(messages) = &mut request.messages
            && let Some(first) = messages.iter().position(|message| !is_text(message))
        {
            messages.truncate(first);
            request.has_media = true;
        }
        Ok(request)
    }

    /// Messages of a chat; empty for a completion.
    pub fn messages(&self) -> &[Value] {
        self.messages.as_array().map_or(&[], Vec::as_slice)
    }

    /// Text of a completion; `None` if there is none, or only token ids.
    pub fn text(&self) -> Option<&str> {
        match self.prompt.as_ref()? {
            Prompt::Text(text) => Some(text),
            Prompt::TokenIds(_) => None,
        }
    }

    /// Token ids of a completion, if the request has them.
    pub fn token_ids(&self) -> Option<&[u32]> {
        match self.prompt.as_ref()? {
            Prompt::TokenIds(ids) => Some(ids),
            Prompt::Text(_) => None,
        }
    }
}

impl<'de> Deserialize<'de> for Prompt {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(PromptVisitor)
    }
}

/// Reads a prompt in one pass. An untagged enum would first copy all of it, whatever it contains.
struct PromptVisitor;

impl<'de> Visitor<'de> for PromptVisitor {
    type Value = Prompt;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a text, a list of token ids, or a list of these")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Prompt, E> {
        Ok(Prompt::Text(text.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Prompt, A::Error> {
        match list.next_element()? {
            None => Ok(Prompt::TokenIds(Vec::new())),
            Some(FirstElement::Prompt(first)) => IgnoredAny.visit_seq(list).map(|_| first),
            Some(FirstElement::TokenId(first)) => {
                let mut ids = vec![first];
                while let Some(id) = list.next_element()? {
                    ids.push(id);
                }
                Ok(Prompt::TokenIds(ids))
            }
        }
    }
}

/// First element of a list, which tells whether the list is one prompt or several.
enum FirstElement {
    TokenId(u32),
    Prompt(Prompt),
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
        Vec::deserialize(SeqAccessDeserializer::new(ids)).map(|ids| FirstElement::Prompt(Prompt::TokenIds(ids)))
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
        for (body, ids, text) in [
            (r#"{"prompt": "hi"}"#, None, Some("hi")),
            (r#"{"prompt": ["a", "b"]}"#, None, Some("a")),
            (r#"{"prompt": [1, 2]}"#, Some(vec![1, 2]), None),
            (r#"{"prompt": [[3], [4, 5]]}"#, Some(vec![3]), None),
            (r#"{"prompt": []}"#, Some(vec![]), None),
            (r#"{"prompt": null}"#, None, None),
        ] {
            let request = OpenAiRequest::parse(body.as_bytes()).unwrap();
            assert_eq!((request.token_ids().map(<[u32]>::to_vec), request.text()), (ids, text), "{body}");
        }
    }

    #[test]
    fn rejects_other_prompts() {
        for prompt in
            ["1", "[-1]", "[4294967296]", "[1, 4294967296]", r#"[1, "a"]"#, r#"[["a"]]"#, "[[[1]]]", r#"["a", "#]
        {
            assert!(OpenAiRequest::parse(format!(r#"{{"prompt": {prompt}}}"#).as_bytes()).is_err(), "{prompt}");
        }
    }

    #[test]
    fn leaves_out_messages_from_the_first_image_on() {
        let body = r#"{"model": "m", "stream": true, "messages": [
            {"role": "system", "content": "s"},
            {"role": "user", "content": [{"type": "text", "text": "t"}]},
            {"role": "user", "content": [{"type": "text", "text": "t"}, {"type": "image_url", "image_url": {"url": "u"}}]},
            {"role": "assistant", "content": null}]}"#;
        let request = OpenAiRequest::parse(body.as_bytes()).unwrap();
        assert_eq!((request.messages().len(), request.has_media), (2, true));
        for wrong in ["", "[]", "{\"model\": 1}", "{\"prompt\": {}}"] {
            assert!(OpenAiRequest::parse(wrong.as_bytes()).is_err(), "{wrong}");
        }
        assert!(OpenAiRequest::parse(b"{\"messages\": 1}").unwrap().messages().is_empty());
    }
}
