//! Lookups that have a prompt text instead of token ids.

use crate::grpc::{GrpcContext, deadline};
use prefixd_index::LookupRequest;
use prefixd_index::limits::RESERVED_TENANT;
use prefixd_tokenizer::TokenizeError;
use std::time::Instant;
use tonic::codegen::Bytes;

impl GrpcContext {
    /// Tokenizes the prompt of a lookup, if its answer depends on that. Returns the token ids, and the deadline for the
    /// lookup, which has passed if the tokenization took too long.
    pub(super) async fn prompt_tokens(
        &self,
        request: &LookupRequest<'_, Bytes>,
        prompt: &str,
        started: Instant,
        caller_deadline: Option<Instant>,
    ) -> (Option<Vec<u32>>, Option<Instant>) {
        let view = self.node.view();
        let deadline = deadline::earlier(caller_deadline, self.tenant_deadline(&view, request.tenant, started));
        let is_needed = request.tenant != RESERVED_TENANT && view.needs_prompt_tokens(request, &self.rank);
        drop(view);
        if !is_needed || deadline::has_passed(deadline) {
            return (None, caller_deadline);
        }
        let deadline = deadline.unwrap_or_else(|| started + self.tokenizers.limits().timeout);
        let tokens = self.tokenizers.message_tokens(request.tenant, request.model, prompt, deadline.into()).await;
        self.metrics.texts.record_tokenization(tokens.as_ref().err().copied());
        match tokens {
            Ok(tokens) => (Some(tokens), caller_deadline),
            Err(TokenizeError::Late) => (None, Some(deadline)),
            Err(_) => (None, caller_deadline),
        }
    }
}
