//! Runs the calls that `tests/clients` writes to the standard input, one JSON object in each line, and writes the answers.

use prefixd_api::gateway::ChooseRequest;
use prefixd_api::inferencecache as pb;
use prefixd_client::{
    BlockOptions, ChosenRequest, Client, ClientConfig, ClientStream, EngineReporter, HashChain, PromptOptions,
};
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::task::JoinHandle;

/// Nodes that were frozen need a while until they accept reports.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Deserialize)]
struct Settings {
    servers: Vec<String>,
    tenant: String,
    model: String,
    hash_scheme: String,
    block_tokens: NonZeroUsize,
    lookup_timeout_ms: Option<u64>,
}

#[derive(Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
enum Operation {
    Hashes { tokens: Vec<u32> },
    Report { replica: String, tokens: Vec<u32> },
    Evict { replica: String, tokens: Vec<u32> },
    Extend { replica: String, tokens: Vec<u32>, has_parent: bool },
    Clear { replica: String },
    Close { replica: String },
    Publish { replica: String },
    Lookup { tokens: Vec<u32> },
    State,
    StartEvents { listing: Option<bool> },
    Events { count: usize },
    Choose(Choose),
    StartChoose(Choose),
    Interrupt,
    Wait,
    FirstToken,
    Retry { status: u16 },
    Fail { status: u16 },
    Complete,
    Cancel,
}

#[derive(Deserialize)]
struct Choose {
    path: String,
    body: String,
    engines: Option<Vec<String>>,
    #[serde(default)]
    exclude: Vec<String>,
    max_wait_ms: Option<u32>,
}

struct Driver {
    settings: Settings,
    client: Client,
    /// The reasons of all updates about waits.
    wait_reasons: Arc<Mutex<Vec<String>>>,
    reporters: BTreeMap<String, EngineReporter>,
    events: Option<ClientStream<pb::StreamEventsRequest>>,
    /// Open requests. Operations apply to the last one.
    requests: Vec<ChosenRequest>,
    background_choice: Option<JoinHandle<ChosenRequest>>,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut lines = std::io::stdin().lines();
    let settings: Settings = serde_json::from_str(&lines.next().ok_or("no settings")??)?;
    let lookup_deadline = settings.lookup_timeout_ms.map(Duration::from_millis);
    let client = Client::new(ClientConfig { lookup_deadline, ..ClientConfig::new(&settings.servers) })?;
    let mut driver = Driver {
        settings,
        client,
        wait_reasons: Arc::default(),
        reporters: BTreeMap::new(),
        events: None,
        requests: Vec::new(),
        background_choice: None,
    };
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
                self.reporter(&replica).add_tokens(&tokens, PromptOptions::default());
                self.flush(&replica).await
            }
            Operation::Extend { replica, tokens, has_parent } => self.extend(&replica, &tokens, has_parent).await,
            Operation::Evict { replica, tokens } => {
                let hashes = self.chain(&tokens).into_entry().block_hashes;
                self.reporter(&replica).remove(&hashes, "");
                self.flush(&replica).await
            }
            Operation::Clear { replica } => {
                self.reporter(&replica).clear();
                self.flush(&replica).await
            }
            Operation::Close { replica } => {
                self.reporters.remove(&replica).ok_or("there is no reporter")?.close().await;
                Ok(json!({"ok": true}))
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
            Operation::StartEvents { listing } => {
                self.events(listing.unwrap_or(false)).await?;
                Ok(json!({"ok": true}))
            }
            Operation::Events { count } => {
                let stream = self.events(false).await?;
                let mut events = Vec::new();
                while events.len() < count {
                    match stream.next().await {
                        Ok(event) => events.push(json!([kind(&event), event.replica_id, hex(&event.prefix_hash)])),
                        Err(error) if error.is_transient() => {}
                        Err(error) => return Err(error.into()),
                    }
                }
                Ok(json!({"events": events}))
            }
            Operation::Choose(choose) => {
                self.requests.push(self.choose(choose).await);
                Ok(describe(self.request()?))
            }
            Operation::StartChoose(choose) => {
                self.background_choice = Some(tokio::spawn(self.choose(choose)));
                Ok(json!({"ok": true}))
            }
            Operation::Interrupt => {
                self.background_choice.take().ok_or("there is no choice")?.abort();
                Ok(json!({"ok": true}))
            }
            Operation::Wait => {
                let waited_ms = self.request()?.wait().time.as_millis();
                Ok(
                    json!({"waited_ms": waited_ms, "reasons": *self.wait_reasons.lock().unwrap_or_else(PoisonError::into_inner)}),
                )
            }
            Operation::FirstToken => {
                self.request()?.first_token();
                Ok(json!({"ok": true}))
            }
            Operation::Retry { status } => {
                let request = self.request()?;
                let has_engine = request.retry((status != 0).then_some(status)).await;
                Ok(if has_engine { describe(request) } else { json!({"engine": null}) })
            }
            Operation::Fail { status } => {
                self.requests.pop().ok_or("there is no request")?.fail((status != 0).then_some(status));
                Ok(json!({"ok": true}))
            }
            Operation::Complete => {
                let mut request = self.requests.pop().ok_or("there is no request")?;
                request.set_usage(prefixd_client::Usage {
                    prompt_tokens: 48,
                    cached_tokens: Some(16),
                    output_tokens: Some(8),
                });
                request.complete();
                Ok(json!({"ok": true}))
            }
            Operation::Cancel => {
                self.requests.pop();
                Ok(json!({"ok": true}))
            }
        }
    }

    fn choose(&self, choose: Choose) -> impl Future<Output = ChosenRequest> + use<> {
        let Choose { path, body, engines, exclude: excluded_engines, max_wait_ms } = choose;
        let (client, tenant_id) = (self.client.clone(), self.settings.tenant.clone());
        let reasons = Arc::clone(&self.wait_reasons);
        let request =
            ChooseRequest { tenant_id, path, body: body.into(), excluded_engines, max_wait_ms, ..Default::default() };
        async move {
            match engines {
                Some(engines) => client.choose_among(request, engines).await,
                None => {
                    client
                        .choose_with_updates(request, |wait| {
                            reasons.lock().unwrap_or_else(PoisonError::into_inner).push(wait.reason.clone())
                        })
                        .await
                }
            }
        }
    }

    fn request(&mut self) -> Result<&mut ChosenRequest, &'static str> {
        self.requests.last_mut().ok_or("there is no request")
    }

    fn chain(&self, tokens: &[u32]) -> HashChain {
        HashChain::from_tokens(tokens, self.settings.block_tokens)
    }

    fn reporter(&mut self, replica: &str) -> &EngineReporter {
        let Settings { tenant, model, hash_scheme, block_tokens, .. } = &self.settings;
        let engine = pb::RegisteredReplica {
            replica_id: replica.to_owned(),
            hash_scheme: hash_scheme.clone(),
            block_tokens: block_tokens.get() as u32,
            ..Default::default()
        };
        self.reporters.entry(replica.to_owned()).or_insert_with(|| self.client.report_engine(tenant, model, engine))
    }

    async fn flush(&mut self, replica: &str) -> Result<Value, Box<dyn Error>> {
        self.reporter(replica).flush(FLUSH_TIMEOUT).await?;
        Ok(json!({"ok": true}))
    }

    /// Reports only the last block of a prompt.
    async fn extend(&mut self, replica: &str, tokens: &[u32], has_parent: bool) -> Result<Value, Box<dyn Error>> {
        let hashes = self.chain(tokens).into_entry().block_hashes;
        let last = hashes.len() - 1;
        let start_tokens = u32::try_from(last * self.settings.block_tokens.get())?;
        let parent = has_parent.then_some(&hashes[last - 1][..]);
        self.reporter(replica).add(&hashes[last..], BlockOptions { start_tokens, parent, ..Default::default() })?;
        self.flush(replica).await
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
    async fn events(&mut self, listing: bool) -> Result<&mut ClientStream<pb::StreamEventsRequest>, Box<dyn Error>> {
        if self.events.is_none() {
            let Settings { tenant, model, .. } = &self.settings;
            let request = pb::StreamEventsRequest {
                tenant_id: tenant.clone(),
                model_id: model.clone(),
                send_initial_entries: listing,
                ..Default::default()
            };
            self.events = Some(self.client.events(request).await?);
        }
        self.events.as_mut().ok_or_else(|| "there is no stream".into())
    }
}

fn kind(event: &pb::CacheEvent) -> &'static str {
    match event {
        pb::CacheEvent { listing_started: true, .. } => "LISTING_STARTED",
        pb::CacheEvent { listing_finished: true, .. } => "LISTING_FINISHED",
        pb::CacheEvent { missed_events: true, .. } => "MISSED_EVENTS",
        _ => event.r#type().as_str_name(),
    }
}

fn describe(request: &ChosenRequest) -> Value {
    let Some(engine) = request.engine() else { return json!({"engine": null, "reason": request.reason()}) };
    json!({
        "engine": engine.replica_id,
        "url": engine.url,
        "headers": engine.headers,
        "tokens": [request.prompt_tokens(), request.cached_tokens()],
        "is_exact": request.is_exact(),
        "reason": request.reason(),
    })
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
