//! The first part of the demo: the index alone. A producer and a gateway call the nodes through the Rust client, and
//! all figures are measured by these clients.

use crate::commands::demo::site::{MODEL, NODES, Site};
use crate::commands::dev::plan::Node;
use crate::print;
use anyhow::{Result, bail, ensure};
use futures::future::join_all;
use prefixd_client::{Client, ClientConfig, HashChain};
use prefixd_net::error_chain;
use prefixd_proto::inferencecache as pb;
use std::num::NonZeroUsize;
use std::time::{Duration, Instant};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

const TENANT: &str = "demo";
const HASH_SCHEME: &str = "vllm";
/// Number of replicas for which the producer reports.
const REPLICAS: u32 = 4;
const PROMPT_TOKENS: u32 = 128;
const BLOCK_TOKENS: NonZeroUsize = NonZeroUsize::new(16).expect("16 is not zero");
/// Time for which the clients call before the event of a step, and after it.
const TIME_BEFORE_EVENT: Duration = Duration::from_millis(200);
const TIME_AFTER_EVENT: Duration = Duration::from_millis(800);
/// Time between a response and the client's next call.
const PAUSE: Duration = Duration::from_millis(20);
/// Longest wait for a call, and for a node to apply the acknowledged reports, on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Reports and looks up prompts while nodes are killed, and prints what the clients saw.
pub(super) async fn show(site: &mut Site) -> Result<()> {
    print::line(&format!("1. THE INDEX\n\nStarting {NODES} nodes, which replicate the index with Raft."));
    site.start_nodes().await?;
    show_first_prompt(site).await?;
    let mut clients = Clients { producer: client(site.nodes())?, gateway: client(site.nodes())?, acknowledged: 1 };

    print::line(
        "\nThe producer now reports one new prompt after another, while a gateway looks up\n\
         earlier prompts. The leader, and then all nodes, are killed with SIGKILL. After\n\
         each step, every node is asked for every prompt that was acknowledged.\n",
    );
    print_header(site);
    let step = clients.measure(async { anyhow::Ok("all nodes run".to_owned()) }).await?;
    check_and_print(site, &step, clients.acknowledged).await?;

    let kill_leader = async {
        let leader = site.kill_leader().await?;
        anyhow::Ok(format!("leader {leader} killed"))
    };
    let step = clients.measure(kill_leader).await?;
    check_and_print(site, &step, clients.acknowledged).await?;

    site.kill_all().await;
    let killed_at = Instant::now();
    site.start_nodes().await?;
    let downtime = killed_at.elapsed().as_secs_f64();
    let step = clients.measure(async { anyhow::Ok("all restarted".to_owned()) }).await?;
    check_and_print(site, &step, clients.acknowledged).await?;
    print::line(&format!(
        "\nThe clients paused for {downtime:.1} s, until all nodes had restarted from their disks.\n\
         No acknowledged report was lost."
    ));
    Ok(())
}

/// Reports prompt 0, and prints the answer of each node to a lookup.
async fn show_first_prompt(site: &Site) -> Result<()> {
    let prompt = Prompt(0);
    prompt.report(&client(site.nodes())?).await?;
    print::line(&format!(
        "A producer reports that {} has cached a prompt of {PROMPT_TOKENS} tokens.",
        prompt.replica()
    ));
    for node in site.nodes() {
        let response = prompt.wait_for_match(&client([node])?, Instant::now() + TIMEOUT).await?;
        for score in &response.replica_scores {
            print::line(&format!(
                "  LookupRoute on {}: {}, {} has {} tokens",
                node.name, response.reason_code, score.replica_id, score.matched_tokens
            ));
        }
    }
    Ok(())
}

/// Creates a client that fails over between these nodes.
fn client<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> Result<Client> {
    let mut config = ClientConfig::new(nodes.into_iter().map(|node| node.grpc.to_string()));
    config.read_deadline = TIMEOUT;
    config.write_deadline = TIMEOUT;
    Ok(Client::new(config)?)
}

/// The prompt with this number. No two prompts share a token.
struct Prompt(u32);

impl Prompt {
    /// The replica that has cached the prompt.
    fn replica(&self) -> String {
        format!("engine-{}", self.0 % REPLICAS)
    }

    fn chain(&self) -> HashChain {
        let first = self.0 * PROMPT_TOKENS;
        let tokens: Vec<u32> = (first..first + PROMPT_TOKENS).collect();
        HashChain::from_tokens(&tokens, BLOCK_TOKENS)
    }

    async fn report(&self, client: &Client) -> Result<()> {
        let update = pb::CacheStateUpdate {
            tenant_id: TENANT.into(),
            model_id: MODEL.into(),
            hash_scheme: HASH_SCHEME.into(),
            replica_id: self.replica(),
            prefixes: vec![self.chain().into_entry()],
            ..Default::default()
        };
        client.report(vec![update]).await?;
        Ok(())
    }

    /// Looks up the prompt, and fails unless its replica has all its tokens.
    async fn look_up(&self, client: &Client) -> Result<pb::LookupRouteResponse> {
        let mut request = pb::LookupRouteRequest {
            tenant_id: TENANT.into(),
            model_id: MODEL.into(),
            hash_scheme: HASH_SCHEME.into(),
            ..Default::default()
        };
        self.chain().set_input(&mut request);
        let response = client.lookup(request).await?.message;
        let is_match = response
            .replica_scores
            .first()
            .is_some_and(|best| best.replica_id == self.replica() && best.matched_tokens == PROMPT_TOKENS as i32);
        ensure!(is_match, "the lookup of prompt {} returned {}", self.0, response.reason_code);
        Ok(response)
    }

    /// Repeats the lookup until `deadline`, because a follower may apply a report after its acknowledgment.
    async fn wait_for_match(&self, client: &Client, deadline: Instant) -> Result<pb::LookupRouteResponse> {
        loop {
            let outcome = self.look_up(client).await;
            if outcome.is_ok() || Instant::now() >= deadline {
                return outcome;
            }
            sleep(PAUSE).await;
        }
    }
}

/// The clients of the cluster.
struct Clients {
    producer: Client,
    gateway: Client,
    /// The reports of all prompts with a lower number were acknowledged.
    acknowledged: u32,
}

/// What the clients saw during one step.
struct Step {
    name: String,
    reports: Calls,
    lookups: Calls,
}

/// Figures of one client's calls. A call includes its attempts on other nodes.
#[derive(Default)]
struct Calls {
    sent: u32,
    errors: Vec<anyhow::Error>,
    slowest: Duration,
}

impl Clients {
    /// Lets both clients call before, during and after an event, which returns the name of the step.
    async fn measure(&mut self, event: impl Future<Output = Result<String>>) -> Result<Step> {
        let stop = CancellationToken::new();
        let earlier_prompts = self.acknowledged;
        let run_event = async {
            sleep(TIME_BEFORE_EVENT).await;
            let name = event.await;
            sleep(TIME_AFTER_EVENT).await;
            stop.cancel();
            name
        };
        let (name, reports, lookups) = tokio::join!(
            run_event,
            report_until(&stop, &self.producer, &mut self.acknowledged),
            look_up_until(&stop, &self.gateway, earlier_prompts)
        );
        Ok(Step { name: name?, reports, lookups })
    }
}

/// Reports new prompts, and counts them in `acknowledged`. A report that fails is repeated.
async fn report_until(stop: &CancellationToken, client: &Client, acknowledged: &mut u32) -> Calls {
    let mut calls = Calls::default();
    while !stop.is_cancelled() {
        let started = Instant::now();
        let outcome = Prompt(*acknowledged).report(client).await;
        if outcome.is_ok() {
            *acknowledged += 1;
        }
        calls.add(started.elapsed(), outcome.err());
        sleep(PAUSE).await;
    }
    calls
}

/// Looks up the first `prompts` prompts in turn. A lookup without the right match counts as failed.
async fn look_up_until(stop: &CancellationToken, client: &Client, prompts: u32) -> Calls {
    let mut calls = Calls::default();
    while !stop.is_cancelled() {
        let started = Instant::now();
        let outcome = Prompt(calls.sent % prompts).look_up(client).await;
        calls.add(started.elapsed(), outcome.err());
        sleep(PAUSE).await;
    }
    calls
}

impl Calls {
    fn add(&mut self, duration: Duration, error: Option<anyhow::Error>) {
        self.sent += 1;
        self.errors.extend(error);
        self.slowest = self.slowest.max(duration);
    }

    fn cells(&self) -> String {
        let slowest = format!("{} ms", self.slowest.as_micros().div_ceil(1_000));
        format!("{:>5}{:>7}{slowest:>8}", self.sent, self.errors.len())
    }
}

fn print_header(site: &Site) {
    print::line(&format!("{:16} {:-^19} {:-^19} {:-^23}", "", " reports ", " lookups ", " prompts found "));
    let calls = format!("{:>5}{:>7}{:>8}", "sent", "failed", "slowest");
    let mut header = format!("{:16}{calls}{calls}", "");
    for node in site.nodes() {
        header += &format!("{:>8}", node.name);
    }
    print::line(&header);
}

/// Asks each running node for all acknowledged prompts, and prints the row of the step. Fails if a call of the step has
/// failed, or a node lacks a prompt.
async fn check_and_print(site: &Site, step: &Step, acknowledged: u32) -> Result<()> {
    let counts = join_all(site.nodes().map(|node| count_prompts(site, node, acknowledged))).await;
    let mut row = format!("{:16}{}{}", step.name, step.reports.cells(), step.lookups.cells());
    let mut is_complete = true;
    for count in counts {
        let cell = match count? {
            Some(found) => {
                is_complete &= found == acknowledged;
                format!("{found}/{acknowledged}")
            }
            None => "killed".to_owned(),
        };
        row += &format!("{cell:>8}");
    }
    print::line(&row);
    if let Some(error) = step.reports.errors.iter().chain(&step.lookups.errors).next() {
        bail!("a call failed: {}\n{}", error_chain(&**error), site.last_log_lines());
    }
    ensure!(is_complete, "a node lacks an acknowledged report\n{}", site.last_log_lines());
    Ok(())
}

/// Returns how many of the first `prompts` prompts a node finds; `None` if the node doesn't run.
async fn count_prompts(site: &Site, node: &Node, prompts: u32) -> Result<Option<u32>> {
    if !site.is_running(node) {
        return Ok(None);
    }
    let node_client = client([node])?;
    let deadline = Instant::now() + TIMEOUT;
    let mut found = 0;
    for number in 0..prompts {
        match Prompt(number).wait_for_match(&node_client, deadline).await {
            Ok(_) => found += 1,
            // Each further lookup on a node that doesn't answer would take another timeout.
            Err(error) if error.is::<prefixd_client::Error>() => return Err(error),
            Err(_) => {}
        }
    }
    Ok(Some(found))
}
