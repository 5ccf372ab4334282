//! Work on texts: tokenizing the prompts of lookups, and rendering templates. It takes milliseconds, so it runs beside the threads
//! that answer calls.

use crate::grpc::{GrpcContext, deadline};
use crate::metrics::texts::Tokenization;
use prefixd_index::LookupRequest;
use prefixd_index::limits::RESERVED_TENANT;
use prefixd_routing::tokenize::local::{Chat, LocalModel, LocalModels};
use serde_json::json;
use std::sync::Arc;
use std::thread::available_parallelism;
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;
use tonic::codegen::Bytes;

/// Threads for work on texts.
pub(super) struct TextWorkers(Arc<Semaphore>);

impl Default for TextWorkers {
    /// One thread less than there are cores, so that other calls aren't slowed down.
    fn default() -> Self {
        let cores = available_parallelism().map_or(1, usize::from);
        Self(Arc::new(Semaphore::new(cores.saturating_sub(1).max(1))))
    }
}

impl TextWorkers {
    /// Waits for a thread and runs `work` there, to its end even if the caller goes away. Returns `None` if it panics.
    pub(super) async fn run<R: Send + 'static>(&self, work: impl FnOnce() -> R + Send + 'static) -> Option<R> {
        let permit = self.0.clone().acquire_owned().await.ok()?;
        let work = move || {
            let result = work();
            drop(permit);
            result
        };
        tokio::task::spawn_blocking(work).await.ok()
    }
}

/// Tokenizes the prompts of lookups.
pub(super) struct PromptTokenizer {
    models: LocalModels,
    max_bytes: usize,
    timeout: Duration,
    /// Prompts that are being tokenized or wait for it.
    admitted: Arc<Semaphore>,
}

impl PromptTokenizer {
    pub(super) fn new(models: LocalModels, max_bytes: usize, limit: usize, timeout: Duration) -> Self {
        let admitted = Arc::new(Semaphore::new(limit.min(Semaphore::MAX_PERMITS)));
        Self { models, max_bytes, timeout, admitted }
    }

    /// Token ids of a prompt as the only message of a chat, or the reason for which there are none.
    async fn tokenize(
        &self,
        workers: &TextWorkers,
        (model, prompt): (&str, &str),
        deadline: Instant,
    ) -> Result<Vec<u32>, Tokenization> {
        let model = self.models.get(model).ok_or(Tokenization::UnknownModel)?.clone();
        if prompt.len() > self.max_bytes {
            return Err(Tokenization::TooLong);
        }
        let admitted = self.admitted.clone().try_acquire_owned().map_err(|_| Tokenization::TooMany)?;
        let prompt = prompt.to_owned();
        let tokens = workers.run(move || {
            let tokens = tokens_of(&model, &prompt);
            drop(admitted);
            tokens
        });
        match tokio::time::timeout_at(deadline.into(), tokens).await {
            Ok(tokens) => tokens.flatten().ok_or(Tokenization::Failed),
            Err(_) => Err(Tokenization::Late),
        }
    }
}

/// The error isn't logged, since it may contain a part of the prompt.
fn tokens_of(model: &LocalModel, prompt: &str) -> Option<Vec<u32>> {
    let chat = Chat {
        messages: &json!([{ "role": "user", "content": prompt }]),
        tools: None,
        add_generation_prompt: true,
        continue_final_message: false,
        template_arguments: None,
    };
    model.chat_tokens(&chat).ok()
}

impl GrpcContext {
    /// Tokenizes the prompt of a lookup, if its answer depends on that. Returns the token ids, and the deadline for the lookup, which
    /// has passed if the tokenization took too long.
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
        let deadline = deadline.unwrap_or_else(|| started + self.prompt_tokenizer.timeout);
        let tokens = self.prompt_tokenizer.tokenize(&self.text_workers, (request.model, prompt), deadline).await;
        self.metrics.texts.record_tokenization(tokens.as_ref().err().copied().unwrap_or(Tokenization::Ok));
        match tokens {
            Ok(tokens) => (Some(tokens), caller_deadline),
            Err(Tokenization::Late) => (None, Some(deadline)),
            Err(_) => (None, caller_deadline),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prefixd_test_support::model::write_model;

    #[tokio::test]
    async fn refuses_what_exceeds_a_limit() {
        let dir = tempfile::tempdir().unwrap();
        write_model(&dir.path().join("m"));
        let limited =
            |bytes, limit| PromptTokenizer::new(LocalModels::load(dir.path()).unwrap(), bytes, limit, Duration::ZERO);
        let later = Instant::now() + Duration::from_secs(60);
        let (workers, busy) = (TextWorkers::default(), TextWorkers(Arc::new(Semaphore::new(0))));
        // (limits, threads, model, deadline, result)
        let rows = [
            (limited(2, 1), &workers, "m", later, Ok(3)),
            (limited(1, 1), &workers, "m", later, Err(Tokenization::TooLong)),
            (limited(2, 0), &workers, "m", later, Err(Tokenization::TooMany)),
            (limited(2, 1), &workers, "../m", later, Err(Tokenization::UnknownModel)),
            (limited(2, 1), &busy, "m", Instant::now(), Err(Tokenization::Late)),
        ];
        for (tokenizer, workers, model, deadline, expected) in rows {
            let tokens = tokenizer.tokenize(workers, (model, "w1"), deadline).await;
            assert_eq!(tokens.map(|tokens| tokens.len()), expected);
        }
    }
}
