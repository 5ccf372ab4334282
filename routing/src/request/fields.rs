//! The body fields that can affect the prompt. Fields are parsed within the memory budget and, except for the messages,
//! lazily.

use crate::request::memory::ParseMemory;
use memchr::memchr;
use serde::de::{DeserializeOwned, Deserializer, MapAccess, Visitor};
use serde_json::Value;
use serde_json::value::RawValue;
use std::collections::BTreeMap;
use std::fmt;

/// Memory of a JSON value.
const VALUE_BYTES: usize = 160;
/// Memory charged for an array or object, in values: its first element makes it allocate room for several.
const CONTAINER_VALUES: usize = 3;
/// Maximum number of fields of a body. The APIs have fewer than a hundred.
const MAX_FIELDS: usize = 256;
/// Beginning of the keys whose text `serde_json` parses as JSON once more, without counting the depth that it has
/// reached.
const RESERVED_KEY: &str = "$serde_json::private::";
/// Maximum number of bytes of such a key with all its characters escaped.
const MAX_RESERVED_KEY_BYTES: usize = 256;

/// A field has another type than in the API, isn't safe to parse, or there is no memory for it.
#[derive(Debug, PartialEq)]
pub(super) struct Invalid;

/// Fields of a body that aren't null.
pub(super) struct Fields<'a> {
    all: BTreeMap<String, Field<'a>>,
    pub(super) memory: Option<ParseMemory>,
}

enum Field<'a> {
    Raw(&'a RawValue),
    /// Parsed in the first pass over the body, and null once it was asked for.
    Parsed(Value),
}

impl<'a> Fields<'a> {
    /// Finds the fields of a JSON object. Parsed fields are charged to `memory`.
    pub(super) fn new(body: &'a [u8], memory: Option<ParseMemory>) -> Option<Self> {
        let text = str::from_utf8(body).ok()?;
        let mut fields = Self { all: BTreeMap::new(), memory };
        // The messages are most of a long body, so a second pass over them would cost as much as the first.
        let mut is_reserved = None;
        let may_parse = || *is_reserved.get_or_insert_with(|| fields.reserve_value(text).is_ok());
        fields.all = read_fields(text, may_parse).or_else(|| read_fields(text, || false))?;
        Some(fields)
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.all.contains_key(name)
    }

    /// Parses a field whose type takes at most a few times the memory of its text.
    pub(super) fn get<T: DeserializeOwned>(&mut self, name: &str) -> Result<Option<T>, Invalid> {
        self.parse(name, |json| Ok(2 * json.len()))
    }

    /// Parses a field of any type.
    pub(super) fn value(&mut self, name: &str) -> Result<Option<Value>, Invalid> {
        if let Some(Field::Parsed(value)) = self.all.get_mut(name) {
            return Ok(Some(value.take()));
        }
        self.parse(name, value_bytes)
    }

    /// Parses a list; empty if the field is absent.
    pub(super) fn list(&mut self, name: &str) -> Result<Vec<Value>, Invalid> {
        match self.value(name)? {
            None => Ok(Vec::new()),
            Some(Value::Array(items)) => Ok(items),
            Some(_) => Err(Invalid),
        }
    }

    /// Parses each of the named fields that is present, and returns it with its name.
    pub(super) fn named_values(&mut self, names: &[&str]) -> Result<Vec<Value>, Invalid> {
        let named =
            |name: &&str| Some(self.value(name).transpose()?.map(|value| vec![Value::from(*name), value].into()));
        names.iter().filter_map(named).collect()
    }

    /// Reserves the memory for a JSON text within a field, which may be parsed later.
    pub(super) fn reserve_value(&mut self, json: &str) -> Result<(), Invalid> {
        self.reserve(value_bytes(json.as_bytes())?)
    }

    fn reserve(&mut self, bytes: usize) -> Result<(), Invalid> {
        self.memory.as_mut().is_none_or(|memory| memory.take(bytes)).then_some(()).ok_or(Invalid)
    }

    fn parse<T: DeserializeOwned>(
        &mut self,
        name: &str,
        bytes: fn(&[u8]) -> Result<usize, Invalid>,
    ) -> Result<Option<T>, Invalid> {
        let json = match self.all.get_mut(name) {
            None => return Ok(None),
            Some(Field::Parsed(value)) => return serde_json::from_value(value.take()).map(Some).map_err(|_| Invalid),
            Some(&mut Field::Raw(raw)) => raw.get(),
        };
        self.reserve(bytes(json.as_bytes())?)?;
        serde_json::from_str(json).map(Some).map_err(|_| Invalid)
    }
}

/// Removes and returns a field. Returns null if the field is missing or `object` is not an object.
pub(super) fn take(object: &mut Value, name: &str) -> Value {
    object.as_object_mut().and_then(|fields| fields.shift_remove(name)).unwrap_or_default()
}

/// Builds an object from values that are moved, not copied as by `json!`. Leaves out those that are null.
pub(super) fn object<const N: usize>(fields: [(&str, Value); N]) -> Value {
    fields.into_iter().filter(|(_, value)| !value.is_null()).collect()
}

/// Reads the fields of an object. Its messages are parsed if `may_parse` allows it.
fn read_fields(text: &str, may_parse: impl FnMut() -> bool) -> Option<BTreeMap<String, Field<'_>>> {
    let mut json = serde_json::Deserializer::from_str(text);
    let fields = json.deserialize_map(FieldsVisitor(may_parse)).ok()?;
    json.end().ok().map(|()| fields)
}

struct FieldsVisitor<F>(F);

impl<'de, F: FnMut() -> bool> Visitor<'de> for FieldsVisitor<F> {
    type Value = BTreeMap<String, Field<'de>>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut fields = BTreeMap::new();
        while let Some(name) = map.next_key::<String>()? {
            if fields.len() == MAX_FIELDS {
                return Err(serde::de::Error::custom("too many fields"));
            }
            let field = match name == "messages" && self.0() {
                true => Field::Parsed(map.next_value()?),
                false => Field::Raw(map.next_value()?),
            };
            fields.insert(name, field);
        }
        fields.retain(|_, field| match field {
            Field::Raw(raw) => raw.get() != "null",
            Field::Parsed(value) => !value.is_null(),
        });
        Ok(fields)
    }
}

/// Memory of a JSON text as a [`Value`].
fn value_bytes(json: &[u8]) -> Result<usize, Invalid> {
    Ok(json.len() + count_values(json)? * VALUE_BYTES)
}

/// Number of values for which a JSON text needs memory. Fails if it has a [`RESERVED_KEY`].
fn count_values(mut json: &[u8]) -> Result<usize, Invalid> {
    let mut values = 1;
    while !json.is_empty() {
        let (before, string) = json.split_at(memchr(b'"', json).unwrap_or(json.len()));
        for byte in before {
            match byte {
                b',' => values += 1,
                b'[' | b'{' => values += CONTAINER_VALUES,
                _ => {}
            }
        }
        json = skip_string(string).unwrap_or_default();
        if json.trim_ascii_start().starts_with(b":") && is_reserved(&string[..string.len() - json.len()]) {
            return Err(Invalid);
        }
    }
    Ok(values)
}

/// True if a key, with its quotes and escapes, is a [`RESERVED_KEY`].
fn is_reserved(key: &[u8]) -> bool {
    matches!(key, [_, b'$' | b'\\', ..])
        && key.len() <= MAX_RESERVED_KEY_BYTES
        && serde_json::from_slice::<String>(key).is_ok_and(|key| key.starts_with(RESERVED_KEY))
}

/// Rest of a JSON text that begins with a string; `None` if the string doesn't end.
fn skip_string(json: &[u8]) -> Option<&[u8]> {
    let mut rest = json.get(1..)?;
    loop {
        let (before, after) = rest.split_at(memchr(b'"', rest)?);
        rest = &after[1..];
        if before.iter().rev().take_while(|byte| **byte == b'\\').count().is_multiple_of(2) {
            return Some(rest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_that_are_not_safe_to_parse_leave_the_other_fields() {
        let deep = format!("{}{}", "[".repeat(200), "]".repeat(200));
        let body = format!(r#"{{"messages": {deep}, "model": "m"}}"#);
        let mut fields = Fields::new(body.as_bytes(), None).unwrap();
        assert_eq!((fields.list("messages"), fields.get("model")), (Err(Invalid), Ok(Some("m".to_owned()))));
    }

    #[test]
    fn text_is_no_value() {
        assert_eq!(count_values(br#"{"a": "[1,2,3]", "b\",": [1, 2]}"#), Ok(3 + 2 * CONTAINER_VALUES));
        assert_eq!(count_values(br#"["\\", "", 1]"#), Ok(3 + CONTAINER_VALUES), "an escaped backslash");
        assert_eq!(count_values(br#"[1, "a,b\"#), Ok(2 + CONTAINER_VALUES), "a string without an end");
    }
}
