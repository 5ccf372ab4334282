//! Predicts the times of the requests that one recorded engine served. The steps are those of
//! [`crate::model::Scheduler`], but the cache hits are given, and equal steps are computed at once. A fit can therefore
//! afford thousands of predictions.

use crate::model::{Profile, Step};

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
        let mut steps = equal_steps(&running);
        if next < jobs.len() && running.len() < profile.slots {
            let until_ready = (ready_us[next] - now_us) / mean_step_us(profile, step, steps);
            steps = steps.min(until_ready.ceil() as u64).max(1);
        }
        now_us += steps as f64 * mean_step_us(profile, step, steps);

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

/// Number of steps until an answer ends, or 1 while a prompt is being computed.
fn equal_steps(running: &[Running<'_>]) -> u64 {
    if running.iter().any(|request| request.generated_tokens == 0) {
        return 1;
    }
    running.iter().map(|request| request.job.answer_tokens - request.generated_tokens).min().unwrap_or(1)
}

/// Mean duration of a number of steps that begin with `first`. Each step adds a token to the context of each answer.
fn mean_step_us(profile: &Profile, first: Step, steps: u64) -> f64 {
    let answer_context = first.answer_context + first.tokens * (steps - 1) / 2;
    profile.step_us(&Step { answer_context, ..first }) as f64
}
