//! Predicts the times of the requests that one recorded engine served. The steps are those of
//! [`prefixd_simulator::model::Scheduler`], but the cache hits are given, and equal steps are computed at once. The work therefore
//! depends on the number of requests and not on their tokens, and a fit can afford thousands of predictions.

use prefixd_simulator::model::{Profile, Step};

/// A recorded request, as its engine saw it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Job {
    /// When it was sent to the engine, in microseconds since the start of the recording.
    pub(super) sent_us: f64,
    /// Tokens of the prompt, at least 1.
    pub(super) prompt_tokens: u64,
    /// The part that was cached, which excludes the last token.
    pub(super) cached_tokens: u64,
    /// Tokens of the answer, at least 1.
    pub(super) answer_tokens: u64,
    /// Recorded time from the sending to the first token of a stream.
    pub(super) first_token_us: Option<f64>,
    /// Recorded time from the sending to the end.
    pub(super) end_us: f64,
    /// False if the request overlaps later requests that are left out, so that its times can't be predicted.
    pub(super) is_predictable: bool,
}

/// Predicted times of a [`Job`], in microseconds since its sending.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Times {
    pub(super) first_token_us: f64,
    pub(super) end_us: f64,
}

/// A job that has a slot.
struct Running<'a> {
    job: &'a Job,
    position: usize,
    /// Prompt tokens that are cached or computed.
    done_tokens: u64,
    generated_tokens: u64,
}

/// Returns the times of each job. The jobs must be in the order of their sending.
pub(super) fn predict(profile: &Profile, jobs: &[Job]) -> Vec<Times> {
    let ready_us = ready_times_us(profile, jobs);
    let mut times = vec![Times::default(); jobs.len()];
    let mut running = Vec::new();
    let mut next = 0;
    let mut now_us = 0.0_f64;
    while next < jobs.len() || !running.is_empty() {
        if running.is_empty() {
            now_us = now_us.max(ready_us[next]);
        }
        while next < jobs.len() && ready_us[next] <= now_us && running.len() < profile.slots {
            let job = &jobs[next];
            running.push(Running { job, position: next, done_tokens: job.cached_tokens, generated_tokens: 0 });
            next += 1;
        }

        let step = schedule(profile, &mut running);
        let answers = running.iter().filter(|request| request.generated_tokens > 0).count() as u64;
        let chunk_tokens = step.tokens - answers;
        let mut steps = equal_steps(&running, chunk_tokens);
        if next < jobs.len() && running.len() < profile.slots {
            let until_ready = (ready_us[next] - now_us) / mean_step_us(profile, step, chunk_tokens, steps);
            steps = steps.min(until_ready.ceil() as u64).max(1);
        }
        now_us += steps as f64 * mean_step_us(profile, step, chunk_tokens, steps);

        if let Some(request) = running.iter_mut().find(|request| request.generated_tokens == 0) {
            request.done_tokens += (steps - 1) * chunk_tokens;
        }
        for request in running.iter_mut().filter(|request| request.done_tokens == request.job.prompt_tokens) {
            let elapsed_us = now_us - request.job.sent_us;
            if request.generated_tokens == 0 {
                times[request.position].first_token_us = elapsed_us;
            }
            times[request.position].end_us = elapsed_us;
            request.generated_tokens += steps;
        }
        running.retain(|request| request.generated_tokens < request.job.answer_tokens);
    }
    times
}

/// When each job has passed the API server, which handles one at a time.
fn ready_times_us(profile: &Profile, jobs: &[Job]) -> Vec<f64> {
    let mut ready_us = Vec::with_capacity(jobs.len());
    let mut busy_us = 0.0_f64;
    for job in jobs {
        busy_us = busy_us.max(job.sent_us) + profile.server_us(job.prompt_tokens) as f64;
        ready_us.push(busy_us);
    }
    ready_us
}

/// Fills a step with a token of each answer, and then with parts of prompts.
fn schedule(profile: &Profile, running: &mut [Running<'_>]) -> Step {
    let mut step = Step::default();
    for request in running {
        if request.generated_tokens > 0 {
            step.tokens += 1;
            step.answer_context += request.job.prompt_tokens + request.generated_tokens;
        } else {
            let room = profile.step_tokens.saturating_sub(step.tokens);
            let tokens = room.min(request.job.prompt_tokens - request.done_tokens);
            step.add_prompt(tokens, request.done_tokens);
            request.done_tokens += tokens;
        }
    }
    step
}

/// Number of steps like the scheduled one, which has `chunk_tokens` of prompts. They last until an answer ends, or
/// until only the last chunk of the oldest prompt remains.
fn equal_steps(running: &[Running<'_>], chunk_tokens: u64) -> u64 {
    let mut steps = u64::MAX;
    for request in running.iter().filter(|request| request.generated_tokens > 0) {
        steps = steps.min(request.job.answer_tokens - request.generated_tokens);
    }
    if let Some(request) = running.iter().find(|request| request.generated_tokens == 0) {
        let remaining_tokens = request.job.prompt_tokens - request.done_tokens;
        steps = steps.min(remaining_tokens.div_ceil(chunk_tokens.max(1)));
    }
    steps.max(1)
}

/// Mean duration of a number of steps that begin with `first`. Each step adds a token to the context of each answer,
/// and `chunk_tokens` to the context of the prompt.
fn mean_step_us(profile: &Profile, first: Step, chunk_tokens: u64, steps: u64) -> f64 {
    let answers = first.tokens - chunk_tokens;
    let answer_context = first.answer_context + answers * (steps - 1) / 2;
    let prompt_context = first.prompt_context + (chunk_tokens * chunk_tokens * (steps - 1)) as f64 / 2.0;
    profile.step_us(&Step { answer_context, prompt_context, ..first }) as f64
}

#[cfg(test)]
mod tests {
    use super::*;
    use prefixd_simulator::model::LLAMA_8B;

    #[test]
    fn the_chunks_of_a_prompt_are_computed_at_once_and_take_as_long_as_single_steps() {
        let profile = Profile { step_tokens: 128, weights: 0.0, ..LLAMA_8B };
        let first_token_us = |prompt_tokens: u64| {
            let job = Job {
                sent_us: 0.0,
                prompt_tokens,
                cached_tokens: 0,
                answer_tokens: 1,
                first_token_us: None,
                end_us: 0.0,
                is_predictable: true,
            };
            predict(&profile, &[job])[0].first_token_us
        };
        let mut expected_us = profile.server_us(128_000) as f64;
        for chunk in 0..1_000 {
            let mut step = Step::default();
            step.add_prompt(128, 128 * chunk);
            expected_us += profile.step_us(&step) as f64;
        }
        assert!((first_token_us(128_000) / expected_us - 1.0).abs() < 0.01);
        // Single steps would take minutes.
        assert!(first_token_us(1 << 40) > expected_us);
    }
}
