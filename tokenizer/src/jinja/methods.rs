//! Python's string methods that `minijinja-contrib` lacks, or implements with a different definition of whitespace.

use minijinja::value::{StringInput, Value};
use minijinja::{Error, ErrorKind, State};
use minijinja_contrib::pycompat;

/// Returns true for Python's whitespace, which includes the four ASCII separator characters.
fn is_space(character: char) -> bool {
    character.is_whitespace() || ('\u{1c}'..='\u{1f}').contains(&character)
}

/// Removes trailing whitespace, like Python's `rstrip`.
pub(crate) fn trim_end(text: &str) -> &str {
    text.trim_end_matches(is_space)
}

/// The filter `trim`.
pub(super) fn trim(text: StringInput<'_>, characters: Option<&str>) -> String {
    let text = text.as_str();
    match characters {
        Some(characters) => text.trim_matches(|character| characters.contains(character)),
        None => text.trim_matches(is_space),
    }
    .to_owned()
}

/// Calls a method of a value. Methods that this module doesn't implement go to `minijinja-contrib`.
pub(crate) fn call(state: &mut State, value: &Value, method: &str, arguments: &[Value]) -> Result<Value, Error> {
    if method == "index" {
        return index(value, arguments).ok_or_else(|| Error::new(ErrorKind::InvalidOperation, "substring not found"));
    }
    let overridden = value.as_str().and_then(|text| match arguments {
        [] => call_without_argument(text, method),
        [argument] => call_with_string(text, method, argument.as_str()?),
        [separator, limit] if method == "rsplit" => rsplit(text, separator.as_str()?, limit.as_usize()?),
        _ => None,
    });
    match overridden {
        Some(result) => Ok(result),
        None => pycompat::unknown_method_callback(state, value, method, arguments),
    }
}

/// Returns the position of a substring in characters. Only `string.index(substring)` is supported.
fn index(value: &Value, arguments: &[Value]) -> Option<Value> {
    let [substring] = arguments else { return None };
    let (before, _) = value.as_str()?.split_once(substring.as_str()?)?;
    Some(before.chars().count().into())
}

fn call_without_argument(text: &str, method: &str) -> Option<Value> {
    Some(match method {
        "strip" => text.trim_matches(is_space).into(),
        "lstrip" => text.trim_start_matches(is_space).into(),
        "rstrip" => trim_end(text).into(),
        "split" => text.split(is_space).filter(|part| !part.is_empty()).map(Value::from).collect(),
        _ => return None,
    })
}

fn call_with_string(text: &str, method: &str, argument: &str) -> Option<Value> {
    Some(match method {
        "removeprefix" => text.strip_prefix(argument).unwrap_or(text).into(),
        "removesuffix" => text.strip_suffix(argument).unwrap_or(text).into(),
        _ => return None,
    })
}

fn rsplit(text: &str, separator: &str, limit: usize) -> Option<Value> {
    let mut parts: Vec<Value> = text.rsplitn(limit.checked_add(1)?, separator).map(Value::from).collect();
    parts.reverse();
    Some(parts.into())
}
