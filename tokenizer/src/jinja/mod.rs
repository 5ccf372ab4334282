//! Jinja as chat templates expect it: Jinja2 in Python, with the additions of Hugging Face's `transformers`.
//!
//! Templates of known models use little else. These features are not supported: string formatting with `%`, `varargs`
//! and `kwargs` in macros, the test `callable`, and some string methods, such as `partition`.

mod clock;
mod json;
mod methods;
mod python_text;
mod source;

pub(super) use clock::{Clock, add_clock};
pub(super) use methods::{call as call_method, trim_end};
pub(super) use source::to_minijinja;

use minijinja::syntax::SyntaxConfig;
use minijinja::value::{Kwargs, Value, ValueKind};
use minijinja::{AutoEscape, Environment, Error, ErrorKind};

/// Creates an environment for templates. It has no clock until [`add_clock`] is called.
pub(super) fn environment() -> Environment<'static> {
    let mut environment = Environment::new();
    let syntax = SyntaxConfig::builder().trim_blocks(true).lstrip_blocks(true).build();
    environment.set_syntax(syntax.expect("the default delimiters are valid"));
    // In debug mode, errors would hold copies of the variables.
    environment.set_debug(false);
    environment.set_auto_escape_callback(|_| AutoEscape::None);
    environment.set_formatter(python_text::write);
    environment.set_unknown_method_callback(methods::call);
    environment.add_filter("string", python_text::string);
    environment.add_filter("tojson", json::tojson);
    environment.add_filter("trim", methods::trim);
    // `debug()` prints all variables, in a format that may change between versions of minijinja.
    environment.remove_global("debug");
    environment.add_function("dict", dict);
    environment.add_function("raise_exception", raise_exception);
    environment.add_test("iterable", |value: &Value| !value.is_none() && value.try_iter().is_ok());
    environment.add_test("sequence", is_sequence);
    environment
}

fn raise_exception(message: &str) -> Result<Value, Error> {
    Err(Error::new(ErrorKind::InvalidOperation, message.to_owned()))
}

/// The test `sequence`. In Jinja2, it holds for every value that has a length and can be indexed.
fn is_sequence(value: &Value) -> bool {
    matches!(value.kind(), ValueKind::Undefined | ValueKind::String | ValueKind::Seq | ValueKind::Map)
}

/// The function `dict`. Unlike minijinja's, it also accepts a sequence of pairs.
fn dict(value: Option<Value>, arguments: Kwargs) -> Result<Value, Error> {
    let pairs = match &value {
        Some(pairs) if pairs.kind() != ValueKind::Map => {
            let pairs = pairs.try_iter()?.map(|pair| Ok((pair.get_item_by_index(0)?, pair.get_item_by_index(1)?)));
            Some(Value::from_pairs(pairs.collect::<Result<Vec<_>, Error>>()?))
        }
        _ => value,
    };
    minijinja::functions::dict(pairs, arguments)
}
