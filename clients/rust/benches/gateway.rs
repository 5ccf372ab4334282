//! Prints the client's CPU time and a floor for each of its interfaces, in microseconds. The floor hashes the prompt, and
//! makes an empty call if the interface makes a call. `benches/interfaces` runs it.
//!
//! Arguments: SERVER TOKENS ENGINES IN_FLIGHT

use prefixd_api::gateway::ChooseRequest;
use prefixd_api::inferencecache::{GetCacheStateRequest, LookupRouteRequest, RegisteredReplica};
use prefixd_client::{Client, ClientConfig, EngineChooser, PromptOptions};
use std::collections::VecDeque;
use std::error::Error;
use std::hint::black_box;
use std::time::Duration;

const ROUNDS: u32 = 50;

type Outcome<T> = Result<T, Box<dyn Error>>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome<()> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, server, tokens, engines, in_flight, ..] = &arguments[..] else {
        println!("run benches/interfaces/run.sh");
        return Ok(());
    };
    let (tokens, engines, in_flight): (usize, usize, usize) = (tokens.parse()?, engines.parse()?, in_flight.parse()?);
    let client = Client::new(ClientConfig::new([server.as_str()]))?;
    let prompt: Vec<u32> = (0..tokens).map(|position| (position * 7919 % 50_000) as u32).collect();
    let lookup = || LookupRouteRequest {
        tenant_id: "default".into(),
        model_id: "m".into(),
        hash_scheme: "vllm".into(),
        token_ids: prompt.clone(),
        ..Default::default()
    };
    let route = client.lookup(lookup()).await?.message;
    if route.replica_scores.len() != engines {
        return Err(
            format!("the lookup has found {} engines: {}", route.replica_scores.len(), route.reason_code).into()
        );
    }

    let chooser = EngineChooser::new((0..engines).map(|number| format!("engine-{number:05}")));
    let mut running = VecDeque::new();
    let mut varied = prompt.clone();
    let mut choose_locally = async || {
        varied[tokens / 2] += 1;
        let mut request = chooser.choose(&varied, Some(&route), &[]).ok_or("no engine")?;
        request.first_token();
        running.push_front(request);
        running.truncate(in_flight);
        Outcome::Ok(())
    };
    let choose = async || {
        let request = ChooseRequest {
            tenant_id: "default".into(),
            model: "m".into(),
            token_ids: prompt.clone(),
            ..Default::default()
        };
        let mut request = client.choose(request).await;
        request.first_token();
        request.complete();
        Ok(())
    };
    let replica = RegisteredReplica {
        replica_id: "rust".into(),
        hash_scheme: "vllm".into(),
        block_tokens: 16,
        ..Default::default()
    };
    let reporter = client.report_engine("default", "reported", replica);
    let mut history = prompt.clone();
    let mut report_turn = async || {
        history.extend_from_slice(&prompt[..256]);
        reporter.add_tokens(&history, PromptOptions::default());
        Outcome::Ok(reporter.flush(Duration::from_secs(60)).await?)
    };

    for _ in 0..in_flight {
        choose_locally().await?;
    }
    report_turn().await?;
    let empty = GetCacheStateRequest { tenant_id: "default".into(), model_id: "unknown".into() };
    let reading = mean_us(async || Ok(black_box(prefixd_fingerprint::chain(&prompt, 64).last()))).await?;
    let calling = reading + mean_us(async || Ok(client.cache_state(empty.clone()).await?)).await?;
    println!("EngineChooser {} {reading}", mean_us(choose_locally).await?);
    println!("lookup {} {calling}", mean_us(async || Ok(client.lookup(lookup()).await?)).await?);
    println!("choose {} {calling}", mean_us(choose).await?);
    println!("reporter {} {calling}", mean_us(report_turn).await?);
    Ok(())
}

/// Returns the mean CPU time of this thread for some work.
async fn mean_us<T>(mut work: impl AsyncFnMut() -> Outcome<T>) -> Outcome<f64> {
    let started_ns = thread_cpu_ns()?;
    for _ in 0..ROUNDS {
        work().await?;
    }
    Ok((thread_cpu_ns()? - started_ns) / 1e3 / f64::from(ROUNDS))
}

fn thread_cpu_ns() -> Outcome<f64> {
    // The kernel updates the figure when the thread is switched.
    std::thread::sleep(Duration::from_micros(1));
    let statistics = std::fs::read_to_string("/proc/thread-self/schedstat")?;
    let (cpu_ns, _) = statistics.split_once(' ').ok_or("schedstat has no CPU time")?;
    Ok(cpu_ns.parse()?)
}
