//! Runs the calls that `tests/clients` writes to the standard input, one JSON object in each line, and writes the answers.

use prefixd_client::{Client, ClientConfig, ClientStream, HashChain};
use prefixd_proto::engine::{RegisterRequest, RemovedPrefixes, ReportRequest};
use prefixd_proto::inferencecache as pb;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::num::NonZeroUsize;

#[derive(Deserialize)]
struct Settings {
    servers: Vec<String>,
    tenant: String,
    model: String,
    hash_scheme: String,
    block_tokens: NonZeroUsize,
}

#[derive(Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
enum Operation {
    Hashes { tokens: Vec<u32> },
    Report { replica: String, tokens: Vec<u32> },
    Evict { replica: String, tokens: Vec<u32> },
    Publish { replica: String },
    Lookup { tokens: Vec<u32> },
    State,
    StartEvents,
    Events { count: usize },
}

struct Driver {
    settings: Settings,
    client: Client,
    /// Epoch and last sequence number of each registered replica.
    registered: BTreeMap<String, (u64, u64)>,
    events: Option<ClientStream<pb::StreamEventsRequest>>,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut lines = std::io::stdin().lines();
    let settings: Settings = serde_json::from_str(&lines.next().ok_or("no settings")??)?;
    let client = Client::new(ClientConfig::new(&settings.servers))?;
    let mut driver = Driver { settings, client, registered: BTreeMap::new(), events: None };
    let mut answer = json!({"ok": true});
    loop {
        println!("{answer}");
        // Connections go on in other threads meanwhile.
        let Some(line) = lines.next() else { return Ok(()) };
        answer = match driver.run(serde_json::from_str(&line?)?).await {
            Ok(answer) => answer,
            Err(error) => json!({"error": error.to_string()}),
        };
    }
}

impl Driver {
    async fn run(&mut self, operation: Operation) -> Result<Value, Box<dyn Error>> {
        match operation {
            Operation::Hashes { tokens } => {
                let hashes = self.chain(&tokens).into_entry().block_hashes;
                Ok(json!({"hashes": hashes.iter().map(|hash| hex(hash)).collect::<Vec<_>>()}))
            }
            Operation::Report { replica, tokens } => {
                let prefixes = vec![self.chain(&tokens).into_entry()];
                let update = pb::CacheStateUpdate { prefixes, ..Default::default() };
                self.report(replica, ReportRequest { update: Some(update), ..Default::default() }).await
            }
            Operation::Evict { replica, tokens } => {
                let prefix_hashes = self.chain(&tokens).into_entry().block_hashes;
                let removed = vec![RemovedPrefixes { prefix_hashes, ..Default::default() }];
                self.report(replica, ReportRequest { removed, ..Default::default() }).await
            }
            Operation::Publish { replica } => {
                let event = pb::CacheEvent {
                    r#type: pb::cache_event::Type::AllCleared.into(),
                    tenant_id: self.settings.tenant.clone(),
                    model_id: self.settings.model.clone(),
                    replica_id: replica,
                    ..Default::default()
                };
                self.client.publish(event).await?;
                Ok(json!({"ok": true}))
            }
            Operation::Lookup { tokens } => self.lookup(tokens).await,
            Operation::State => self.state().await,
            Operation::StartEvents => {
                self.events().await?;
                Ok(json!({"ok": true}))
            }
            Operation::Events { count } => {
                let stream = self.events().await?;
                let mut events = Vec::new();
                while events.len() < count {
                    let event = stream.next().await?;
                    events.push(json!([event.r#type().as_str_name(), event.replica_id, hex(&event.prefix_hash)]));
                }
                Ok(json!({"events": events}))
            }
        }
    }

    fn chain(&self, tokens: &[u32]) -> HashChain {
        HashChain::from_tokens(tokens, self.settings.block_tokens)
    }

    async fn report(&mut self, replica: String, report: ReportRequest) -> Result<Value, Box<dyn Error>> {
        let Settings { tenant, model, hash_scheme, block_tokens, .. } = &self.settings;
        let (epoch, sequence) = match self.registered.get(&replica) {
            Some(registered) => *registered,
            None => {
                let engine = pb::RegisteredReplica {
                    replica_id: replica.clone(),
                    hash_scheme: hash_scheme.clone(),
                    block_tokens: u32::try_from(block_tokens.get())?,
                    ..Default::default()
                };
                let request = RegisterRequest {
                    tenant_id: tenant.clone(),
                    model_id: model.clone(),
                    replica: Some(engine),
                    new_cache: true,
                    registration_id: rand::random_range(1..=u64::MAX),
                };
                (self.client.register(request).await?.message.epoch, 0)
            }
        };
        let sequence = sequence + 1;
        self.registered.insert(replica.clone(), (epoch, sequence));
        let update = pb::CacheStateUpdate {
            tenant_id: tenant.clone(),
            model_id: model.clone(),
            replica_id: replica,
            hash_scheme: hash_scheme.clone(),
            ..report.update.unwrap_or_default()
        };
        let response = self.client.report_changes(ReportRequest { epoch, sequence, update: Some(update), ..report });
        match response.await?.message.result() {
            prefixd_proto::engine::report_response::Result::Accepted => Ok(json!({"ok": true})),
            result => Err(result.as_str_name().into()),
        }
    }

    async fn lookup(&self, token_ids: Vec<u32>) -> Result<Value, Box<dyn Error>> {
        let request = pb::LookupRouteRequest {
            tenant_id: self.settings.tenant.clone(),
            model_id: self.settings.model.clone(),
            hash_scheme: self.settings.hash_scheme.clone(),
            token_ids,
            ..Default::default()
        };
        let response = self.client.lookup(request).await?.message;
        let scores = response.replica_scores.iter();
        let replicas: Vec<_> = scores.map(|score| (&score.replica_id, score.matched_tokens)).collect();
        Ok(json!({"replicas": replicas, "reason": response.reason_code}))
    }

    async fn state(&self) -> Result<Value, Box<dyn Error>> {
        let Settings { tenant, model, .. } = &self.settings;
        let request = pb::GetCacheStateRequest { tenant_id: tenant.clone(), model_id: model.clone() };
        let state = self.client.cache_state(request).await?.message;
        let with_stats = state.replicas.into_iter().map(|replica| replica.replica_id);
        let registered = state.registered_replicas.into_iter().map(|replica| replica.replica_id);
        Ok(json!({"replicas": with_stats.chain(registered).collect::<BTreeSet<_>>()}))
    }

    /// Opens the stream of events when it is first used.
    async fn events(&mut self) -> Result<&mut ClientStream<pb::StreamEventsRequest>, Box<dyn Error>> {
        if self.events.is_none() {
            let Settings { tenant, model, .. } = &self.settings;
            let request =
                pb::StreamEventsRequest { tenant_id: tenant.clone(), model_id: model.clone(), ..Default::default() };
            self.events = Some(self.client.events(request).await?);
        }
        self.events.as_mut().ok_or_else(|| "there is no stream".into())
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
