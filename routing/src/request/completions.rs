//! Parser for the completions of the OpenAI API, and for the engines' native requests.

use crate::request::fields::{Fields, Invalid};
use crate::request::prompt::{Content, MAX_PROMPTS, Omitted};
use serde::Deserialize;
use serde::de::value::SeqAccessDeserializer;
use serde::de::{self, Deserializer, IgnoredAny, SeqAccess, Visitor};
use std::fmt;

/// Fields that can hold the prompts.
const PROMPT_FIELDS: [&str; 4] = ["prompt", "input_ids", "token_ids", "text"];
/// Fields that add tokens to a prompt which only the engine knows.
const OPAQUE_FIELDS: [&str; 8] = [
    "prompt_embeds",
    "input_embeds",
    "image_data",
    "video_data",
    "audio_data",
    "session_params",
    "features",
    "content_parts",
];

/// Parses the prompts of a request.
pub(super) fn parse(fields: &mut Fields<'_>) -> Result<Prompts, Invalid> {
    for name in OPAQUE_FIELDS {
        let is_absent_or_empty = fields.get::<[IgnoredAny; 0]>(name).is_ok();
        if !is_absent_or_empty {
            return Err(Invalid);
        }
    }
    let name = PROMPT_FIELDS.into_iter().find(|name| fields.has(name)).ok_or(Invalid)?;
    fields.get(name)?.ok_or(Invalid)
}

/// One or more prompts. They are read in one pass: an untagged enum would first copy them, whatever they contain.
pub(super) struct Prompts {
    /// The first [`MAX_PROMPTS`].
    pub(super) first: Vec<Content>,
    pub(super) omitted: Omitted,
}

impl Prompts {
    fn one(content: Content) -> Self {
        Self { first: vec![content], omitted: Omitted::default() }
    }
}

/// Element of a list. The first one tells whether the list is one prompt or several.
enum Element {
    TokenId(u32),
    Prompt(Content),
}

impl<'de> Deserialize<'de> for Prompts {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(PromptsVisitor)
    }
}

struct PromptsVisitor;

impl<'de> Visitor<'de> for PromptsVisitor {
    type Value = Prompts;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a text, a list of token ids, or a list of these")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Self::Value, E> {
        Ok(Prompts::one(Content::Text(text.to_owned())))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
        match list.next_element()? {
            None => Ok(Prompts::one(Content::TokenIds([].into()))),
            Some(Element::TokenId(first)) => {
                let mut ids = vec![first];
                while let Some(id) = list.next_element()? {
                    ids.push(id);
                }
                Ok(Prompts::one(Content::TokenIds(ids.into())))
            }
            Some(Element::Prompt(first)) => {
                let mut prompts = Prompts::one(first);
                while let Some(element) = list.next_element()? {
                    match element {
                        Element::TokenId(_) => return Err(de::Error::custom("a token id among prompts")),
                        Element::Prompt(prompt) if prompts.first.len() < MAX_PROMPTS => prompts.first.push(prompt),
                        Element::Prompt(prompt) => prompts.omitted.add(&prompt),
                    }
                }
                Ok(prompts)
            }
        }
    }
}

impl<'de> Deserialize<'de> for Element {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ElementVisitor)
    }
}

struct ElementVisitor;

impl<'de> Visitor<'de> for ElementVisitor {
    type Value = Element;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a token id, a text, or a list of token ids")
    }

    fn visit_u64<E: de::Error>(self, id: u64) -> Result<Element, E> {
        u32::try_from(id).map(Element::TokenId).map_err(E::custom)
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Element, E> {
        Ok(Element::Prompt(Content::Text(text.to_owned())))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, ids: A) -> Result<Element, A::Error> {
        Vec::deserialize(SeqAccessDeserializer::new(ids)).map(|ids| Element::Prompt(Content::TokenIds(ids.into())))
    }
}
