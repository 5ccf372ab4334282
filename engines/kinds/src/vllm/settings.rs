//! vLLM's settings. It serves them only with `VLLM_SERVER_DEV_MODE=1`.

use crate::pages::Pages;
use crate::settings::{Connector, Scheduler};
use prefixd_net::bounded_json::Lenient;
use serde::Deserialize;

pub(super) const SERVER_INFO: &str = "/server_info?config_format=json";

#[derive(Deserialize)]
struct ServerInfo {
    vllm_config: Config,
}

#[derive(Deserialize)]
struct Config {
    scheduler_config: Lenient<SchedulerConfig>,
}

#[derive(Deserialize)]
struct SchedulerConfig {
    policy: Lenient<String>,
    long_prefill_token_threshold: Lenient<u64>,
}

/// The scheduler according to the settings; `None` if they can't be read.
pub(super) fn scheduler(pages: &Pages) -> Option<Scheduler> {
    let config = pages.json::<ServerInfo>(SERVER_INFO)?.vllm_config.scheduler_config.0?;
    let shares_steps = config.long_prefill_token_threshold.0 > Some(0);
    Some(match config.policy.0.as_deref() {
        _ if shares_steps => Scheduler::Own,
        None | Some("fcfs" | "priority") => Scheduler::Arrival,
        Some(_) => Scheduler::Own,
    })
}

/// The connector according to the metrics, which vLLM serves in any mode.
pub(super) fn connector(metrics: &[u8]) -> Connector {
    let has = |name: &str| metrics.split(|byte| *byte == b'\n').any(|line| line.starts_with(name.as_bytes()));
    if has("vllm:nixl_") {
        return Connector::Nixl;
    }
    // Older versions have no metrics for their connectors.
    let would_tell = has("vllm:prompt_tokens_by_source_total") && has("vllm:iteration_tokens_total");
    if would_tell { Connector::Other } else { Connector::Unknown }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn reads_the_scheduler() {
        for (config, expected) in [
            (json!({"policy": "fcfs", "long_prefill_token_threshold": 0}), Scheduler::Arrival),
            (json!({"policy": "priority"}), Scheduler::Arrival),
            (json!({"policy": "priority", "long_prefill_token_threshold": 512}), Scheduler::Own),
            (json!({"policy": "shortest"}), Scheduler::Own),
            (json!(7), Scheduler::Arrival),
        ] {
            let page = json!({"vllm_config": {"scheduler_config": config}}).to_string();
            assert_eq!(scheduler(&Pages::repeated(&[SERVER_INFO], page)).unwrap_or_default(), expected);
        }
    }
}
