//! Formatting of an error together with its sources.

use std::error::Error;

/// An error of any type. An `anyhow::Error` converts into it with all of its causes.
pub type BoxError = Box<dyn Error + Send + Sync>;

/// Returns the messages of `error` and of its sources, separated by colons.
///
/// A source is left out if an earlier message already quotes it. The error types of this workspace quote their sources,
/// while those of most libraries and the contexts of `anyhow` don't. Pass an `anyhow::Error` as `&*error`.
pub fn error_chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut next_source = error.source();
    while let Some(source) = next_source {
        let message = source.to_string();
        if !text.contains(&message) {
            text.push_str(": ");
            text.push_str(&message);
        }
        next_source = source.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io;

    #[derive(Debug, thiserror::Error)]
    #[error("can't read the file: {0}")]
    struct QuotesItsSource(#[source] io::Error);

    #[derive(Debug, thiserror::Error)]
    #[error("can't start")]
    struct OmitsItsSource(#[source] QuotesItsSource);

    #[test]
    fn each_message_appears_once() {
        let error = OmitsItsSource(QuotesItsSource(io::Error::other("no access")));
        assert_eq!(error_chain(&error), "can't start: can't read the file: no access");
    }
}
