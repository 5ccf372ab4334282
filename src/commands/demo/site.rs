//! The nodes and engines of the demo. The engines run in this process. The first nodes run the index alone, and the
//! routers that replace them subscribe to the engines without sidecars.

use crate::commands::dev::child::Child;
use crate::commands::dev::plan::{self, Node, PORT_STEP};
use crate::commands::dev::{is_in_use, ready};
use anyhow::{Context, Result, anyhow};
use futures::future::join_all;
use prefixd_net::BaseUrl;
use prefixd_net::http_client::HttpClient;
use prefixd_net::metrics_text::{Sample, samples};
use prefixd_simulator::engine::{self, Config};
use prefixd_simulator::model::Profile;
use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tempfile::TempDir;

pub(crate) const NODES: u16 = 3;
/// Engines behind the nodes. As many more get their requests round-robin.
pub(crate) const ENGINES: u16 = 4;
pub(crate) const MODEL: &str = "simulated";
const CACHE_TOKENS: u64 = 100_000;
const PREFILL_TOKENS_PER_S: u32 = 5_000;
const DECODE_TOKENS_PER_S: u32 = 200;
/// The first port is that of `prefixd dev`, or the next multiple of [`PORTS`] after it from which all are free.
const BASE_PORT: u16 = 19_000;
const PORTS: u16 = 50;
const PORT_RANGES: u16 = 100;
/// Longest wait for the nodes, on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Lines of each log that an error shows.
const LOG_LINES: usize = 5;

/// All that the demo runs.
pub(crate) struct Site {
    /// Each node with its process, if it runs.
    nodes: Vec<(Node, Option<Child>)>,
    /// True if the nodes run the router.
    is_routing: bool,
    base_port: u16,
    routed_engines: Vec<BaseUrl>,
    plain_engines: Vec<BaseUrl>,
    /// Resolved once, because Linux reports another path after a build has replaced the file.
    executable: PathBuf,
    folder: TempDir,
}

/// Tokens in the metrics of nodes.
#[derive(Default)]
pub(crate) struct TokenCounts {
    pub(crate) prompt_tokens: f64,
    /// Estimate of those that round-robin would have found cached.
    pub(crate) round_robin_tokens: f64,
}

impl TokenCounts {
    fn add(&mut self, page: &str) {
        for sample in samples(page) {
            if sample.name == "prefixd_key_tokens_total" && sample.has_label("gen_ai_token_type", "input") {
                self.prompt_tokens += sample.value;
            }
            if sample.name == "prefixd_estimated_cached_tokens_total" && sample.has_label("setup", "round_robin") {
                self.round_robin_tokens += sample.value;
            }
        }
    }
}

impl Site {
    /// Starts the engines, and plans nodes that run the index alone.
    pub(crate) async fn new() -> Result<Self> {
        let folder = tempfile::Builder::new().prefix("prefixd-demo-").tempdir();
        let folder = folder.context("can't create a folder for the data")?;
        let loopback = |port: u16| SocketAddr::from(([127, 0, 0, 1], port));
        let mut bases = (0..PORT_RANGES).map(|range| BASE_PORT + range * PORTS);
        let base = bases.find(|base| !(*base..base + PORTS).any(|port| is_in_use(&loopback(port))));
        let base = base.context("there are no free ports")?;
        let mut engines: Vec<BaseUrl> = Vec::new();
        for addr in (0..2 * ENGINES).map(|number| loopback(base + NODES * PORT_STEP + number)) {
            let config = Config {
                addr,
                model: MODEL.into(),
                profile: Profile::from_rates(CACHE_TOKENS, PREFILL_TOKENS_PER_S, DECODE_TOKENS_PER_S),
            };
            tokio::spawn(engine::bind(&config).await.context(addr)?);
            engines.push(addr.into());
        }
        let plain_engines = engines.split_off(ENGINES.into());
        Ok(Self {
            nodes: plan_nodes(base, &folder.path().join("index"), &[])?,
            is_routing: false,
            base_port: base,
            routed_engines: engines,
            plain_engines,
            executable: std::env::current_exe()?,
            folder,
        })
    }

    /// Kills the nodes, and plans a new cluster on the same ports that routes requests to the engines.
    pub(crate) async fn replace_with_routers(&mut self) -> Result<()> {
        self.kill_all().await;
        let engines: Vec<String> = self.routed_engines.iter().map(ToString::to_string).collect();
        let flags = [format!("--engines={}", engines.join(","))];
        self.nodes = plan_nodes(self.base_port, &self.folder.path().join("router"), &flags)?;
        for (node, _) in &mut self.nodes {
            node.arguments.push(format!("--proxy-addr={}", node.proxy()));
        }
        self.is_routing = true;
        Ok(())
    }

    /// Starts all nodes, and waits until they are ready and routers know all engines. It must run on the main thread,
    /// see [`crate::commands::dev::exit_with_parent`].
    pub(crate) async fn start_nodes(&mut self) -> Result<()> {
        for (node, child) in &mut self.nodes {
            let log = File::options().create(true).append(true).open(node.data_dir.with_extension("log"))?;
            *child = Some(Child::start(&self.executable, &node.name, &node.arguments, Some(&log))?);
        }
        let is_routing = self.is_routing;
        let started = join_all(self.nodes.iter().map(async |(node, _)| {
            ready::wait(node.http).await;
            while is_routing
                && count_samples(node, |sample| sample.name == "prefixd_replica_hit_rate_ratio").await < ENGINES.into()
            {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }));
        let started = tokio::time::timeout(TIMEOUT, started).await.map(drop);
        started.map_err(|_| anyhow!("the nodes weren't ready within {TIMEOUT:?}\n{}", self.last_log_lines()))
    }

    /// Kills the leader, and returns its name.
    pub(crate) async fn kill_leader(&mut self) -> Result<String> {
        let is_leader = |role: &Sample<'_>| {
            role.name == "prefixd_raft_role" && role.has_label("role", "leader") && role.value > 0.0
        };
        let kill = async {
            loop {
                for (node, child) in &mut self.nodes {
                    if count_samples(node, is_leader).await > 0
                        && let Some(child) = child.take()
                    {
                        child.kill().await;
                        return node.name.clone();
                    }
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(TIMEOUT, kill).await.context("the nodes have no leader")
    }

    pub(crate) async fn kill_all(&mut self) {
        join_all(self.nodes.iter_mut().filter_map(|(_, child)| child.take()).map(Child::kill)).await;
    }

    /// All nodes, including those that were killed.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().map(|(node, _)| node)
    }

    /// True if the node was started, and not killed since.
    pub(crate) fn is_running(&self, node: &Node) -> bool {
        self.nodes.iter().any(|(other, child)| other.name == node.name && child.is_some())
    }

    /// The proxies of the nodes that run.
    pub(crate) fn proxies(&self) -> Vec<BaseUrl> {
        self.nodes.iter().filter(|(_, child)| child.is_some()).map(|(node, _)| node.proxy().into()).collect()
    }

    /// Sums the token counters of the running nodes. Nodes count a request shortly after its end, so this waits until
    /// the sum has reached `prompt_tokens`.
    pub(crate) async fn token_counts(&self, prompt_tokens: f64) -> Result<TokenCounts> {
        let read = async {
            loop {
                let mut counted = TokenCounts::default();
                for (node, _) in self.nodes.iter().filter(|(_, child)| child.is_some()) {
                    counted.add(&metrics_page(node).await);
                }
                if counted.prompt_tokens >= prompt_tokens {
                    return counted;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(TIMEOUT, read).await.context("the nodes haven't counted all requests")
    }

    /// The engines that no node knows.
    pub(crate) fn plain_engines(&self) -> &[BaseUrl] {
        &self.plain_engines
    }

    pub(crate) fn first_node(&self) -> &Node {
        &self.nodes[0].0
    }

    /// Folder with the data and the logs of the nodes.
    pub(crate) fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// The end of each node's log, for an error message.
    pub(crate) fn last_log_lines(&self) -> String {
        let mut text = String::new();
        for (node, _) in &self.nodes {
            let log = std::fs::read_to_string(node.data_dir.with_extension("log")).unwrap_or_default();
            let last = log.lines().skip(log.lines().count().saturating_sub(LOG_LINES));
            text.extend(last.map(|line| format!("{} | {line}\n", node.name)));
        }
        text
    }
}

/// Plans the nodes of a cluster, with their data and logs in a new folder.
fn plan_nodes(base_port: u16, folder: &Path, flags: &[String]) -> Result<Vec<(Node, Option<Child>)>> {
    std::fs::create_dir(folder).with_context(|| format!("can't create {}", folder.display()))?;
    let nodes = plan::nodes(NODES, base_port, folder, flags)?;
    Ok(nodes.into_iter().map(|node| (node, None)).collect())
}

/// Number of such samples on a node's metrics page; 0 if it doesn't answer.
async fn count_samples(node: &Node, is_wanted: impl Fn(&Sample<'_>) -> bool) -> usize {
    samples(&metrics_page(node).await).filter(is_wanted).count()
}

/// The metrics page of a node; empty if it doesn't answer.
async fn metrics_page(node: &Node) -> String {
    let page = HttpClient::default().get(&node.http.into(), "/metrics").send(TIMEOUT).await;
    page.map(|page| String::from_utf8_lossy(&page.body).into_owned()).unwrap_or_default()
}
