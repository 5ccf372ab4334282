//! Formats values as Python's `str` does. The work is charged to the template's *fuel*, minijinja's budget of steps.

use minijinja::value::{Value, ValueKind};
use minijinja::{Error, ErrorKind, Output, State};
use std::fmt::Write;

/// Maximum nesting depth of lists and maps.
const MAX_DEPTH: usize = 200;

/// Longest text of one value.
const MAX_TEXT_BYTES: usize = 4 << 20;
/// Bytes of text that count as one step, as in minijinja.
const BYTES_PER_STEP: usize = 64;

/// Prints the value of a `{{ ... }}` expression.
pub(super) fn write(output: &mut Output<'_>, state: &mut State<'_, '_>, value: &Value) -> Result<(), Error> {
    match value.as_str() {
        Some(text) => output.write_str(text)?,
        None => output.write_str(&format_value(state, value)?)?,
    }
    Ok(())
}

/// The filter `string`.
pub(super) fn string(state: &State<'_, '_>, value: Value) -> Result<Value, Error> {
    if value.kind() == ValueKind::String { Ok(value) } else { format_value(state, &value).map(Value::from) }
}

fn format_value(state: &State<'_, '_>, value: &Value) -> Result<String, Error> {
    if !matches!(value.kind(), ValueKind::Number | ValueKind::Seq | ValueKind::Map) {
        return Ok(value.to_string());
    }
    let mut text = String::new();
    write_nested(&mut text, state, value, 0)?;
    TextMeter::default().charge(state, &text)?;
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
                if index > 0 {
                    text.push_str(", ");
                }
                write_nested(text, state, &item, depth + 1)?;
            }
            if value.is_tuple() && value.len() == Some(1) {
                text.push(',');
            }
            text.push(close);
        }
        ValueKind::Map => {
            text.push('{');
            for (index, key) in value.try_iter()?.enumerate() {
                if index > 0 {
                    text.push_str(", ");
                }
                write_nested(text, state, &key, depth + 1)?;
                text.push_str(": ");
                write_nested(text, state, &value.get_item(&key)?, depth + 1)?;
            }
            text.push('}');
        }
        // Python prints the items of a container with `repr`, for which minijinja's `Debug` stands in.
        _ => write!(text, "{value:?}")?,
    }
    Ok(())
}

/// Charges one step for a value at nesting level `depth`. Fails if it is nested too deeply.
pub(super) fn charge_value(state: &State<'_, '_>, depth: usize) -> Result<(), Error> {
    if depth > MAX_DEPTH {
        return Err(Error::new(ErrorKind::InvalidOperation, "a value is nested too deeply"));
    }
    state.consume_fuel(1)
}

/// Charges the growth of one text.
#[derive(Default)]
pub(super) struct TextMeter {
    charged_bytes: usize,
}

impl TextMeter {
    /// Charges what was appended to `text` since the last call. Fails if the text is too long.
    pub(super) fn charge(&mut self, state: &State<'_, '_>, text: &str) -> Result<(), Error> {
        check_length(text.len())?;
        let steps = (text.len() - self.charged_bytes) / BYTES_PER_STEP;
        self.charged_bytes += steps * BYTES_PER_STEP;
        state.consume_fuel(steps as u64)
    }
}

fn check_length(bytes: usize) -> Result<(), Error> {
    if bytes > MAX_TEXT_BYTES {
        return Err(Error::new(ErrorKind::InvalidOperation, "the text of a value is too long"));
    }
    Ok(())
}

/// Formats a number. As in Python, an exponent has a sign and at least two digits.
pub(super) fn format_number(value: &Value) -> String {
    let text = match f64::try_from(value.clone()) {
        Ok(float) if !value.is_integer() => format!("{float:?}"),
        _ => return value.to_string(),
    };
    let Some((mantissa, exponent)) = text.split_once('e') else { return text };
    match exponent.strip_prefix('-') {
        Some(digits) => format!("{mantissa}e-{digits:0>2}"),
        None => format!("{mantissa}e+{exponent:0>2}"),
    }
}
