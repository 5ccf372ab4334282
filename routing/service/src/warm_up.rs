//! Prepares a node that has restarted for the requests that have piled up meanwhile. It tokenizes a short prompt at the
//! registered engines, which opens connections, finds their `/render` paths and checks the node's own tokenizers.

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use prefixd_raft::Node;
use prefixd_routing::router::Router;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;

/// Maximum time by which engines that don't answer delay the readiness. The router extends it for large pools.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The same for the first health checks of a successor, whose predecessor serves in the meantime.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of prompts that are tokenized.
const MAX_PROMPTS: usize = 16;
/// Time before the second attempt. The router reads the registrations about ten times a second, so at the first attempt
/// it may lack those that the log has just brought.
const RETRY_DELAY: Duration = Duration::from_millis(120);

/// Waits until the index has caught up, and then briefly until the engines are known and can tokenize a tenant's prompts.
pub(crate) async fn run(router: Arc<Router>, node: Node, tenant: String, is_successor: bool) {
    let engines_timeout = if is_successor { SUCCESSOR_TIMEOUT } else { TIMEOUT };
    node.ready().await;
    // Concurrent prompts go to different engines, so a model gets one for each of its engines.
    let mut models = Vec::new();
    node.view().for_each_engine(&tenant, |engine, _| models.push(engine.registration.id.model.clone()));
    let step = models.len().div_ceil(MAX_PROMPTS).max(1);
    let mut prompts: FuturesUnordered<_> =
        models.iter().step_by(step).map(|model| tokenize(&router, &tenant, model)).collect();
    let all = async {
        while prompts.next().await.is_some() {
            // If all engines hang instead, requests had better not wait for them.
            router.tokenizer().record_restart();
        }
    };
    // A conversation would leave its engine if only other engines were known to serve its model.
    let engines_known = router.pools().wait_for_engines(engines_timeout);
    let (tokenized, ()) = tokio::join!(tokio::time::timeout(TIMEOUT, all), engines_known);
    if tokenized.is_err() {
        tracing::warn!("some engines didn't tokenize a prompt in time; accepting requests anyway");
    }
}

async fn tokenize(router: &Router, tenant: &str, model: &str) {
    let body = json!({"model": model, "messages": [{"role": "user", "content": "Hello"}], "max_tokens": 1}).to_string();
    if router.token_ids(tenant, body.as_bytes()).await.is_none() {
        tokio::time::sleep(RETRY_DELAY).await;
        router.token_ids(tenant, body.as_bytes()).await;
    }
}
