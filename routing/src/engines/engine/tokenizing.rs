//! The calls in which an engine tokenizes prompts for this node.

use crate::engines::backoff::Backoff;
use crate::engines::engine::Engine;

/// Time for which an engine that failed to tokenize is only asked if there is no other.
pub(super) type TokenizerBackoff = Backoff<10>;

/// A guard that counts one tokenization call in flight.
pub(crate) struct Tokenizing<'e>(&'e Engine);

impl Drop for Tokenizing<'_> {
    fn drop(&mut self) {
        self.0.state.lock().tokenizations_in_flight -= 1;
    }
}

impl Engine {
    /// Whether the engine has recently failed to tokenize, and its calls in flight. The lowest is the best.
    pub(crate) fn tokenizer_load(&self) -> (bool, usize) {
        let state = self.state.lock();
        (state.tokenizer_backoff.is_active(), state.tokenizations_in_flight)
    }

    pub(crate) fn start_tokenizing(&self) -> Tokenizing<'_> {
        self.state.lock().tokenizations_in_flight += 1;
        Tokenizing(self)
    }

    pub(crate) fn record_failed_tokenization(&self) {
        self.state.lock().tokenizer_backoff.start();
    }
}
