//! Prints the client's CPU time for the lookup and the choice of one request. Needs a node at 127.0.0.1:9090.

use prefixd_api::inferencecache::LookupRouteRequest;
use prefixd_client::{Client, ClientConfig, EngineChooser};
use std::error::Error;

const REQUESTS: u32 = 500;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let client = Client::new(ClientConfig::new(["127.0.0.1:9090"]))?;
    for tokens in [1024, 32_768, 131_072] {
        let prompt: Vec<u32> = (0..tokens).map(|position: u32| position * 7919 % 50_000).collect();
        let lookup = LookupRouteRequest { model_id: "llama".into(), token_ids: prompt.clone(), ..Default::default() };
        let chooser = EngineChooser::new('a'..='h');
        let mut in_flight = Vec::new();
        for _ in 0..16 {
            let mut request = chooser.choose(&prompt[..prompt.len() / 2], None, &[]).ok_or("no engine")?;
            request.first_token();
            in_flight.push(request);
        }

        let started_ms = thread_cpu_ms()?;
        for _ in 0..REQUESTS {
            let response = client.lookup(lookup.clone()).await?.message;
            chooser.choose(&prompt, Some(&response), &[]).ok_or("no engine")?.first_token();
        }
        println!("{tokens} tokens: {:.2} ms", (thread_cpu_ms()? - started_ms) / f64::from(REQUESTS));
    }
    Ok(())
}

fn thread_cpu_ms() -> Result<f64, Box<dyn Error>> {
    let statistics = std::fs::read_to_string("/proc/thread-self/schedstat")?;
    let (cpu_ns, _) = statistics.split_once(' ').ok_or("schedstat has no CPU time")?;
    Ok(cpu_ns.parse::<f64>()? / 1e6)
}
