//! CPU time and memory that a node needs to route long conversations with its own tokenizer, that of Qwen 3. Run
//! `tokenizer/tests/tokenizers/install.sh` first.
//!
//! The messages are pieces of this repository's source code, of 4 KB each.

mod node_process;

use node_process::{BenchError, NodeProcess};
use prefixd_index::fingerprint;
use prefixd_proto::engine::engine_reports_client::EngineReportsClient;
use prefixd_proto::engine::{RegisterRequest, ReportRequest};
use prefixd_proto::inferencecache::{CacheStateUpdate, PrefixEntry, RegisteredReplica};
use serde_json::{Value, json};
use std::path::Path;
use std::process::Command;
use tonic::transport::Endpoint;

const MESSAGE_BYTES: usize = 4_000;
/// Messages of a conversation with about 100,000 tokens.
const LONG: usize = 103;
const BLOCK_TOKENS: usize = 16;
/// Blocks of one report.
const REPORT_BLOCKS: usize = 4_096;

struct Bench {
    node: NodeProcess,
    agent: ureq::Agent,
    text: String,
    /// Number of messages so far. Each begins with its own.
    messages: usize,
}

impl Bench {
    /// Adds messages, alternating between the user and the assistant.
    fn extend(&mut self, conversation: &mut Vec<Value>, count: usize) {
        for _ in 0..count {
            self.messages += 1;
            let start = self.messages * MESSAGE_BYTES % (self.text.len() - MESSAGE_BYTES);
            let text = format!("{} {}", self.messages, &self.text[start..][..MESSAGE_BYTES]);
            conversation.push(json!({"role": (["user", "assistant"][conversation.len() % 2]), "content": text}));
        }
    }

    fn conversation(&mut self, messages: usize) -> Vec<Value> {
        let mut conversation = Vec::new();
        self.extend(&mut conversation, messages);
        conversation
    }

    fn route(&self, messages: &[Value], wants_token_ids: bool) -> Result<Value, BenchError> {
        let request = self.agent.post(self.node.url("route", "/v1/route")?);
        let request = request.header("x-prefixd-token-ids", wants_token_ids.to_string());
        let response = request.send(json!({"model": "m", "messages": messages}).to_string())?;
        Ok(serde_json::from_reader(std::io::BufReader::new(response.into_body().into_reader()))?)
    }

    /// CPU time of the node in milliseconds, in steps of 10.
    fn cpu_ms(&self) -> Result<f64, BenchError> {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.node.id()))?;
        let ticks = stat.rsplit(')').next().unwrap_or_default().split_whitespace().skip(11).take(2);
        Ok(ticks.map(str::parse::<f64>).sum::<Result<f64, _>>()? * 10.0)
    }

    /// Registers an engine that has a conversation. Nothing listens at its address, so the node trusts its tokenizer.
    async fn register(&self, messages: &[Value]) -> Result<(), BenchError> {
        let mut client = EngineReportsClient::new(Endpoint::from_shared(self.node.url("grpc", "")?)?.connect().await?);
        let [tenant_id, model_id, replica_id, hash_scheme] = ["default", "m", "engine", "vllm"].map(str::to_owned);
        let update = CacheStateUpdate { tenant_id, model_id, replica_id, hash_scheme, ..Default::default() };
        let replica = Some(RegisteredReplica {
            replica_id: update.replica_id.clone(),
            hash_scheme: update.hash_scheme.clone(),
            address: "http://127.0.0.1:9".into(),
            block_tokens: BLOCK_TOKENS as u32,
            ..Default::default()
        });
        let (tenant_id, model_id) = (update.tenant_id.clone(), update.model_id.clone());
        let registration =
            RegisterRequest { tenant_id, model_id, replica, registration_id: rand::random(), new_cache: false };
        let epoch = client.register(registration).await?.into_inner().epoch;
        let mut ids = Value::Null;
        for _ in 0..100 {
            ids = self.route(messages, true)?["token_ids"].take();
            if ids.is_array() {
                break;
            }
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
        let hashes: Vec<u64> = fingerprint::chain(&serde_json::from_value::<Vec<u32>>(ids)?, BLOCK_TOKENS).collect();
        for (hashes, sequence) in hashes.chunks(REPORT_BLOCKS).zip(1..) {
            let block_hashes = hashes.iter().map(|hash| fingerprint::to_bytes(*hash).to_vec().into()).collect();
            let block_token_counts = vec![BLOCK_TOKENS as i32; hashes.len()];
            let prefixes = vec![PrefixEntry { block_hashes, block_token_counts, ..Default::default() }];
            let update = Some(CacheStateUpdate { prefixes, ..update.clone() });
            client.report(ReportRequest { epoch, sequence, update, ..Default::default() }).await?;
        }
        Ok(())
    }

    /// Routes conversations, and prints the CPU time for each with the last answer.
    fn measure(
        &mut self,
        name: &str,
        count: u32,
        mut next: impl FnMut(&mut Self) -> Vec<Value>,
    ) -> Result<(), BenchError> {
        let (before, mut answer) = (self.cpu_ms()?, Value::Null);
        for _ in 0..count {
            let messages = next(self);
            answer = self.route(&messages, false)?;
        }
        let ms = (self.cpu_ms()? - before) / f64::from(count);
        let [reason, matched, tokens] = ["reason", "matched_tokens", "prompt_tokens"].map(|name| &answer[name]);
        println!("{name:<28} | {ms:>7.1} CPU ms a request | {reason}, {matched} of {tokens} tokens");
        Ok(())
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), BenchError> {
    let (root, dir) = (Path::new(env!("CARGO_MANIFEST_DIR")), tempfile::tempdir()?);
    let models = dir.path().join("models");
    std::fs::create_dir(&models)?;
    std::os::unix::fs::symlink(root.join("target/tokenizers/models/qwen3").canonicalize()?, models.join("m"))?;
    let flags =
        ["--route-addr=127.0.0.1:0", "--replica-timeout=1h", &format!("--tokenizer-models-dir={}", models.display())];
    let mut text = Command::new("git").args(["grep", "-h", "", "--", "*.rs"]).current_dir(root).output()?.stdout;
    text.retain(u8::is_ascii);
    let (node, agent) = (NodeProcess::start(dir.path(), &flags.map(str::to_owned))?, ureq::agent());
    let mut bench = Bench { node, agent, text: String::from_utf8(text)?, messages: 0 };

    for (name, messages, count) in [("100,000 tokens", LONG, 200), ("1,000,000 tokens", 10 * LONG + 1, 20)] {
        let conversation = bench.conversation(messages);
        bench.register(&conversation).await?;
        bench.measure(&format!("{name}, first turn"), count / 4, |bench| bench.conversation(messages))?;
        bench.route(&conversation, false)?;
        bench.measure(&format!("{name}, next turn"), count, |bench| {
            let mut next = conversation.clone();
            bench.extend(&mut next, 2);
            next
        })?;
    }
    bench.measure("10,000 conversations", 10_000, |bench| bench.conversation(31))?;
    println!("{:<28} | {:>7} MiB", "peak memory of the node", bench.node.memory_bytes("VmHWM")? >> 20);
    Ok(())
}
