//! The `strftime_now` function, which templates use to insert the date.

use chrono::format::{Fixed, Item, Numeric, StrftimeItems};
use chrono::{NaiveDateTime, Timelike};
use minijinja::{Environment, Error};
use std::fmt::Write;

/// Returns the local time.
pub(crate) type Clock = fn() -> NaiveDateTime;

/// Lets the templates of an environment use a clock.
pub(crate) fn add_clock(environment: &mut Environment<'_>, clock: Clock) {
    environment.add_function("strftime_now", move |format: &str| strftime(clock(), format));
}

/// Formats a time as Python formats a naive `datetime`: `%z` and `%Z` are empty, and `%f` is in microseconds.
fn strftime(time: NaiveDateTime, format: &str) -> Result<String, Error> {
    let items = StrftimeItems::new_lenient(format).map(|item| match item {
        Item::Fixed(Fixed::TimezoneName | Fixed::TimezoneOffset) => Item::Literal(""),
        Item::Numeric(Numeric::Nanosecond, _) => {
            Item::OwnedLiteral(format!("{:06}", time.nanosecond() / 1_000).into_boxed_str())
        }
        item => item,
    });
    let mut text = String::new();
    write!(text, "{}", time.format_with_items(items))?;
    Ok(text)
}
