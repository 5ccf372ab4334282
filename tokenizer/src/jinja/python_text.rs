//! Formats values as Python does.

use minijinja::value::{Value, ValueKind};
use minijinja::{Error, ErrorKind, Output, State};
use std::fmt::Write;

/// Maximum depth of lists in lists.
const MAX_DEPTH: usize = 200;

/// Longest text of one value.
const MAX_TEXT_BYTES: usize = 4 << 20;
/// Bytes of text that count as one step, as in minijinja.
const BYTES_PER_STEP: usize = 64;

/// Prints a value.
pub(super) fn write(output: &mut Output<'_>, state: &mut State<'_, '_>, value: &Value) -> Result<(), Error> {
    match value.as_str() {
        Some(text) => output.write_str(text)?,
        None => output.write_str(&format_value(state, value)?)?,
    }
    Ok(())
}

/// Filter `string`.
pub(super) fn string(state: &State<'_, '_>, value: Value) -> Result<Value, Error> {
    if value.kind() == ValueKind::String { Ok(value) } else { format_value(state, &value).map(Value::from) }
}

fn format_value(state: &State<'_, '_>, value: &Value) -> Result<String, Error> {
    if !matches!(value.kind(), ValueKind::Number | ValueKind::Seq | ValueKind::Map) {
        return Ok(value.to_string());
    }
    let mut text = String::new();
    write_nested(&mut text, state, value, 0)?;
    charge_text(state, text.len(), &mut 0)?;
    Ok(text)
}

fn write_nested(text: &mut String, state: &State<'_, '_>, value: &Value, depth: usize) -> Result<(), Error> {
    charge_value(state, depth)?;
    check_length(text.len())?;
    match value.kind() {
        ValueKind::Number => text.push_str(&format_number(value)),
        ValueKind::Seq => {
            let [open, close] = if value.is_tuple() { ['(', ')'] } else { ['[', ']'] };
            text.push(open);
            for (index, item) in value.try_iter()?.enumerate() {
                text.push_str(if index == 0 { "" } else { ", " });
                write_nested(text, state, &item, depth + 1)?;
            }
            text.push_str(if value.is_tuple() && value.len() == Some(1) { "," } else { "" });
            text.push(close);
        }
        ValueKind::Map => {
            text.push('{');
            for (index, key) in value.try_iter()?.enumerate() {
                text.push_str(if index == 0 { "" } else { ", " });
                write_nested(text, state, &key, depth + 1)?;
                text.push_str(": ");
                write_nested(text, state, &value.get_item(&key)?, depth + 1)?;
            }
            text.push('}');
        }
        _ => write!(text, "{value:?}")?,
    }
    Ok(())
}

/// Counts a step, and limits the depth.
pub(super) fn charge_value(state: &State<'_, '_>, depth: usize) -> Result<(), Error> {
    if depth > MAX_DEPTH {
        return Err(Error::new(ErrorKind::InvalidOperation, "a value is nested too deeply"));
    }
    state.consume_fuel(1)
}

/// Limits the length of a value's text, and counts steps for what was added since `charged_bytes`.
pub(super) fn charge_text(state: &State<'_, '_>, bytes: usize, charged_bytes: &mut usize) -> Result<(), Error> {
    check_length(bytes)?;
    let steps = (bytes - *charged_bytes) / BYTES_PER_STEP;
    *charged_bytes += steps * BYTES_PER_STEP;
    state.consume_fuel(steps as u64)
}

fn check_length(bytes: usize) -> Result<(), Error> {
    match bytes <= MAX_TEXT_BYTES {
        true => Ok(()),
        false => Err(Error::new(ErrorKind::InvalidOperation, "the text of a value is too long")),
    }
}

/// Text of a number.
pub(super) fn format_number(value: &Value) -> String {
    match f64::try_from(value.clone()) {
        Ok(number) if !value.is_integer() => {
            let text = format!("{number:?}");
            match text.split_once('e') {
                Some((digits, exponent)) => {
                    let sign = if exponent.starts_with('-') { '-' } else { '+' };
                    format!("{digits}e{sign}{:0>2}", exponent.trim_start_matches('-'))
                }
                None => text,
            }
        }
        _ => value.to_string(),
    }
}
