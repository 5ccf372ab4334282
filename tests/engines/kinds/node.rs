//! A node with the two flags of the README's command, and what it shows to operators.

use super::client::Tokens;
use crate::engine::{Engine, get};
use prefixd_harness::cluster::Cluster;
use prefixd_harness::command_line::{ctl_ok, prefixd};
use serde_json::Value;

/// Settings that only vLLM has.
const VLLM_SETTINGS: [&str; 5] =
    ["vllm serve", "VLLM_", "enable_kv_cache_events", "--enable-scale-out", "--enable-prompt-tokens-details"];

pub struct Node {
    cluster: Cluster,
    pub proxy_url: String,
}

/// The cached share on the page.
pub struct PageFigure {
    pub tokens: Tokens,
    pub is_confirmed: bool,
}

impl Node {
    /// Starts a node, and waits until its page lists both engines.
    pub async fn start(engines: &[Engine; 2]) -> Self {
        let mut cluster = Cluster::new(1, &[&format!("--engines={},{}", engines[0].url(), engines[1].url())]);
        let proxy_addr = format!("{}:8000", cluster.nodes[0].host);
        cluster.nodes[0].flags.push(format!("--proxy-addr={proxy_addr}"));
        cluster.start().await;
        let node = Self { cluster, proxy_url: format!("http://{proxy_addr}") };
        let has_events = engines[0].flags.iter().any(|flag| flag.starts_with("--kv-events-config"));
        let is_usable = |row: &Value| match row["state"].as_str() {
            Some("active") => true,
            Some("down") | None => false,
            Some(_) => !has_events,
        };
        node.wait_for_overview("both engines", |overview| (0..2).all(|at| is_usable(&overview["engines"][at]))).await;
        node
    }

    /// Waits until the data of the page meet a condition, and returns them.
    pub async fn wait_for_overview(&self, what: &str, condition: impl Fn(&Value) -> bool) -> Value {
        let read = async || {
            let text = get(format!("http://{}:8081/overview", self.cluster.nodes[0].host)).await.unwrap_or_default();
            serde_json::from_str::<Value>(&text).ok().filter(|overview| condition(overview)).ok_or(text)
        };
        self.cluster.wait(what, read).await
    }

    /// Waits until the page has counted this number of requests, of which none may have failed.
    pub async fn page_figure(&self, requests: usize) -> PageFigure {
        let has_all = |overview: &Value| overview["requests"]["totals"]["requests"] == requests;
        let overview = self.wait_for_overview("all requests", has_all).await;
        let total = |name: &str| overview["requests"]["totals"][name].as_u64().unwrap();
        assert_eq!(total("errors"), 0, "{overview}");
        let tokens = Tokens { prompt: total("prompt_tokens"), cached: total("cached_tokens") };
        PageFigure { tokens, is_confirmed: total("unconfirmed_tokens") == 0 }
    }

    /// Checks that the doctor, the status, the page and the log name neither vLLM's settings nor any of `unfit`.
    /// Returns the doctor's output.
    pub async fn check_advice(&self, unfit: &[&str]) -> String {
        let node = &self.cluster.nodes[0];
        let doctor = prefixd(&["doctor", &format!("--server={}:9090", node.host)]).await;
        println!("{}", doctor.text());
        assert!(doctor.succeeded);
        let status = ctl_ok(&self.cluster, 0, &["status"]).await;
        let overview = self.wait_for_overview("the page", |_| true).await;
        for text in [doctor.text(), status, overview.to_string(), node.log()] {
            for setting in VLLM_SETTINGS.iter().chain(unfit) {
                assert!(!text.contains(setting), "{setting} doesn't fit the engine:\n{text}");
            }
        }
        doctor.stdout
    }
}
