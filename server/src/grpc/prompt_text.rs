//! Lookups that have a prompt text instead of token ids.

use crate::grpc::GrpcContext;
use crate::grpc::deadline::{self, LookupTimer};
use prefixd_index::LookupRequest;
use prefixd_index::limits::RESERVED_TENANT;
use prefixd_tokenizer::TokenizeError;

impl GrpcContext {
    /// Returns the token ids of a prompt; `None` if the lookup doesn't need them, or the tokenization fails. Expires
    /// the timer if the tokenization takes too long.
    pub(super) async fn tokenize_prompt(
        &self,
        request: &LookupRequest<'_, &[u8]>,
        prompt: &str,
        timer: &mut LookupTimer,
    ) -> Option<Vec<u32>> {
        let view = self.node.view();
        let deadline = timer.deadline(&view, request.tenant);
        let is_needed = request.tenant != RESERVED_TENANT
            && (view.needs_prompt_tokens(request, &self.rank) || view.is_other_name(request.tenant, request.model));
        let models = view.models_of_name(request.tenant, request.model);
        let mut names = std::iter::once(request.model).chain(models.iter().map(String::as_str));
        let model = names.find(|name| self.tokenizers.model(name).is_some()).unwrap_or(request.model);
        // Don't hold the view while waiting for the tokenizer.
        drop(view);
        if !is_needed || deadline::has_passed(deadline) {
            return None;
        }
        let deadline = deadline.unwrap_or_else(|| timer.started + self.tokenizers.limits().timeout);
        let tokens = self.tokenizers.message_tokens(request.tenant, model, prompt, deadline.into()).await;
        self.metrics.texts.record_tokenization(&tokens);
        if tokens == Err(TokenizeError::Late) {
            timer.expire(deadline);
        }
        // The error is in the metrics, and the lookup proceeds without tokens.
        tokens.ok()
    }
}
