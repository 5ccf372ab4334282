//! The `tojson` filter, compatible with Python's `json.dumps`.

use crate::jinja::python_text::{TextMeter, charge_value, format_number};
use minijinja::value::{Kwargs, Value, ValueKind};
use minijinja::{Error, ErrorKind, State};
use std::fmt::Write;

/// Largest indent of one level.
const MAX_INDENT: usize = 64;

/// Writes one value as JSON. The options have the names and the meaning of the arguments of `json.dumps`.
struct Writer<'s, 't, 'e> {
    state: &'s State<'t, 'e>,
    text: String,
    /// Charges `text` to the template's budget of steps.
    meter: TextMeter,
    indent: Option<usize>,
    separators: Separators,
    sort_keys: bool,
    ensure_ascii: bool,
}

struct Separators {
    /// Written between two items.
    item: String,
    /// Written between a key and its value.
    key: String,
}

/// The filter `tojson`. As in `transformers`, `ensure_ascii` is off by default, and may be passed by position.
pub(super) fn tojson(
    state: &State<'_, '_>,
    value: &Value,
    ensure_ascii: Option<bool>,
    arguments: Kwargs,
) -> Result<String, Error> {
    let indent = arguments.get::<Option<usize>>("indent")?;
    if indent.is_some_and(|indent| indent > MAX_INDENT) {
        return Err(Error::new(ErrorKind::InvalidOperation, format!("the indent is larger than {MAX_INDENT}")));
    }
    let separators = match arguments.get::<Option<Value>>("separators")? {
        Some(pair) => Separators {
            item: pair.get_item_by_index(0).unwrap_or_default().to_string(),
            key: pair.get_item_by_index(1).unwrap_or_default().to_string(),
        },
        None if indent.is_some() => Separators { item: ",".into(), key: ": ".into() },
        None => Separators { item: ", ".into(), key: ": ".into() },
    };
    let mut writer = Writer {
        state,
        text: String::new(),
        meter: TextMeter::default(),
        indent,
        separators,
        sort_keys: arguments.get::<Option<bool>>("sort_keys")?.unwrap_or(false),
        ensure_ascii: ensure_ascii.or(arguments.get("ensure_ascii")?).unwrap_or(false),
    };
    arguments.assert_all_used()?;
    writer.write(value, 0)?;
    writer.meter.charge(state, &writer.text)?;
    Ok(writer.text)
}

impl Writer<'_, '_, '_> {
    fn write(&mut self, value: &Value, depth: usize) -> Result<(), Error> {
        charge_value(self.state, depth)?;
        self.meter.charge(self.state, &self.text)?;
        match value.kind() {
            ValueKind::None => self.text.push_str("null"),
            ValueKind::Bool => self.text.push_str(if value.is_true() { "true" } else { "false" }),
            ValueKind::Number => self.text.push_str(&format_number(value)),
            ValueKind::String => self.write_string(value.as_str().unwrap_or_default())?,
            ValueKind::Seq | ValueKind::Iterable => self.write_items(value, ['[', ']'], depth, Self::write)?,
            ValueKind::Map => self.write_items(value, ['{', '}'], depth, |writer, key, depth| {
                writer.write_key(key)?;
                writer.write(&value.get_item(key)?, depth)
            })?,
            kind => return Err(Error::new(ErrorKind::BadSerialization, format!("{kind} has no JSON"))),
        }
        Ok(())
    }

    /// Writes the items of a list, or the keys of a map with their values.
    fn write_items(
        &mut self,
        container: &Value,
        [open, close]: [char; 2],
        depth: usize,
        write: impl Fn(&mut Self, &Value, usize) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut items: Vec<Value> = container.try_iter()?.collect();
        if self.sort_keys && container.kind() == ValueKind::Map {
            items.sort();
        }
        self.text.push(open);
        for (index, item) in items.iter().enumerate() {
            if index > 0 {
                self.text.push_str(&self.separators.item);
            }
            self.start_line(depth + 1);
            write(self, item, depth + 1)?;
        }
        if !items.is_empty() {
            self.start_line(depth);
        }
        self.text.push(close);
        Ok(())
    }

    fn start_line(&mut self, depth: usize) {
        if let Some(indent) = self.indent {
            self.text.push('\n');
            self.text.extend(std::iter::repeat_n(' ', indent.saturating_mul(depth)));
        }
    }

    /// Writes a key and its separator. Like Python, it puts other keys than strings in quotes.
    fn write_key(&mut self, key: &Value) -> Result<(), Error> {
        match key.as_str() {
            Some(text) => self.write_string(text)?,
            None => {
                self.text.push('"');
                self.write(key, 0)?;
                self.text.push('"');
            }
        }
        self.text.push_str(&self.separators.key);
        Ok(())
    }

    fn write_string(&mut self, text: &str) -> Result<(), Error> {
        let json = serde_json::to_string(text).expect("a string is serializable");
        if !self.ensure_ascii {
            self.text.push_str(&json);
            return Ok(());
        }
        for character in json.chars() {
            if (' '..='~').contains(&character) {
                self.text.push(character);
            } else {
                for unit in character.encode_utf16(&mut [0; 2]) {
                    write!(self.text, "\\u{unit:04x}")?;
                }
            }
        }
        Ok(())
    }
}
