//! The second part of the demo: the router. The same conversations go through the proxies of the nodes to simulated
//! engines, and round-robin to as many other engines.

mod conversations;

use crate::commands::demo::site::{ENGINES, MODEL, NODES, Site};
use crate::print;
use anyhow::{Result, bail};
use conversations::{CONVERSATIONS, Conversations, Tally};
use prefixd_net::error_chain;
use std::time::Instant;

/// Turns of each conversation before the first failure, and after each.
const FIRST_TURNS: usize = 4;
const LATER_TURNS: usize = 2;

/// Plays the conversations while nodes are killed, and prints what the clients saw. Unless `once` is set, the
/// conversations then continue without end.
pub(crate) async fn show(site: &mut Site, once: bool) -> Result<()> {
    print::line(&format!(
        "\n2. THE ROUTER\n\n\
         Starting {NODES} new nodes in front of {ENGINES} simulated engines. \
         {CONVERSATIONS} conversations go\n\
         through their proxies, and the same ones round-robin to {ENGINES} other engines. The\n\
         estimate is what the nodes expect of round-robin. TTFT is time to first token.\n"
    ));
    site.replace_with_routers().await?;
    site.start_nodes().await?;
    let mut both = [Conversations::new(), Conversations::new()];
    print::line(&format!("{:16} {:-^12}  {:-^28}  {:-^19}", "", " requests ", " cached prompt tokens ", " mean TTFT "));
    print::line(&row(["", "sent", "failed", "prefixd", "round-robin", "estimate", "prefixd", "round-robin"]));
    measure("all nodes run", FIRST_TURNS, site, &mut both).await?;

    let leader = site.kill_leader().await?;
    measure(&format!("leader {leader} killed"), LATER_TURNS, site, &mut both).await?;

    site.kill_all().await;
    let killed_at = Instant::now();
    site.start_nodes().await?;
    let downtime = killed_at.elapsed().as_secs_f64();
    let after = measure("all restarted", LATER_TURNS, site, &mut both).await?;
    print::line(&format!(
        "\nThe conversations paused for {downtime:.1} s, until the nodes had read the index from\n\
         their disks. {} of the next {} requests went to an engine that the index knew\n\
         to have their prefix.",
        after.by_index, after.requests
    ));
    if once {
        return Ok(());
    }
    let node = site.first_node();
    print::line(&format!(
        r#"
The conversations continue. Ctrl-C stops the nodes and deletes their data.
  page     http://{}/
  proxy    http://{proxy}/v1
  request  curl -i http://{proxy}/v1/chat/completions \
             -H 'content-type: application/json' -d '{{"model": "{MODEL}",
             "messages": [{{"role": "user", "content": "Hello"}}]}}'
  checks   prefixd doctor --server {}
  logs     {}"#,
        node.internal,
        node.grpc,
        site.folder().display(),
        proxy = node.proxy(),
    ));
    loop {
        both[0].play(1, &site.proxies()).await;
    }
}

/// Plays some turns with and without prefixd at the same time, and prints their row. Returns the figures of prefixd.
async fn measure(step: &str, turns: usize, site: &Site, [routed, plain]: &mut [Conversations; 2]) -> Result<Tally> {
    let proxies = site.proxies();
    let before = site.token_counts(0.0).await?;
    let (with, without) = tokio::join!(routed.play(turns, &proxies), plain.play(turns, site.plain_engines()));
    let after = site.token_counts(before.prompt_tokens + with.prompt_tokens).await?;
    let estimated_share = (after.round_robin_tokens - before.round_robin_tokens) / with.prompt_tokens.max(1.0);
    let estimate = format!("{:.0}%", 100.0 * estimated_share);
    let cached = |tally: &Tally| format!("{:.0}%", 100.0 * tally.cached_share());
    let wait = |tally: &Tally| format!("{} ms", tally.mean_wait().as_millis());
    let (requests, failed) = (with.requests.to_string(), with.errors.len().to_string());
    print::line(&row([
        step,
        &requests,
        &failed,
        &cached(&with),
        &cached(&without),
        &estimate,
        &wait(&with),
        &wait(&without),
    ]));
    if let Some(error) = with.errors.iter().chain(&without.errors).next() {
        bail!("a request failed: {}\n{}", error_chain(&**error), site.last_log_lines());
    }
    Ok(with)
}

fn row([step, requests, failed, cached, plain_cached, estimate, wait, plain_wait]: [&str; 8]) -> String {
    format!("{step:16}{requests:>6}{failed:>7}{cached:>9}{plain_cached:>12}{estimate:>9}{wait:>9}{plain_wait:>12}")
}
