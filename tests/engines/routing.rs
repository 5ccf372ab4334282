//! Hints of prefixd compared with round robin: the share of prompt tokens that the engines find in their caches, and the
//! time to the first token.

use crate::chats::{Chat, words};
use crate::deployment::{Deployment, IndexCoverage, lookup};
use crate::engine::Program;
use prefixd_harness::cluster::Node;
use prefixd_harness::durations::Durations;
use prefixd_harness::options::seeded_rng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use std::time::Duration;

/// Different system messages. The caches of both engines together have room for them all, that of one engine doesn't.
const SYSTEM_MESSAGES: usize = 12;
const SYSTEM_WORDS: usize = 600;
const QUESTION_WORDS: usize = 40;
const CHATS_PER_SYSTEM_MESSAGE: usize = 16;
const ANSWER_TOKENS: usize = 4;

/// Result of one way of routing.
#[derive(Debug, Default)]
struct Figures {
    prompt_tokens: usize,
    cached_tokens: usize,
    first_tokens: Durations,
}

impl Figures {
    fn cached_share(&self) -> f64 {
        self.cached_tokens as f64 / self.prompt_tokens as f64
    }

    fn mean_first_token(&self) -> Duration {
        let all = self.first_tokens.clone().all();
        all.iter().sum::<Duration>() / u32::try_from(all.len()).unwrap()
    }
}

/// 192 chats in random order.
fn chats(rng: &mut StdRng) -> Vec<Chat> {
    let mut chats = Vec::new();
    for _ in 0..SYSTEM_MESSAGES {
        let system = words(rng, SYSTEM_WORDS);
        let mut chat = || Chat::new(system.clone()).with(words(rng, QUESTION_WORDS));
        chats.extend((0..CHATS_PER_SYSTEM_MESSAGE).map(|_| chat()));
    }
    chats.shuffle(rng);
    chats
}

/// Empties the caches of the engines, and waits until all nodes know it.
async fn empty_caches(deployment: &mut Deployment, rng: &mut StdRng) {
    for engine in &mut deployment.engines {
        if !engine.reset_cache().await {
            engine.kill();
            engine.restart();
            engine.wait_ready().await;
        }
    }
    for engine in 0..deployment.engines.len() {
        deployment.compare(engine, &[], rng, &mut IndexCoverage::default()).await;
    }
}

/// Sends the chats one after the other. Those without a hint go to the engines round-robin.
async fn measure(deployment: &Deployment, chats: &[Chat], use_hints: bool) -> Figures {
    let mut round_robin = deployment.engines.iter().cycle();
    let mut figures = Figures::default();
    for (chat, node) in chats.iter().zip(deployment.cluster.nodes.iter().cycle()) {
        let hint = if use_hints { best_match(node, chat).await } else { None };
        let hinted = hint.and_then(|replica| deployment.engines.iter().find(|engine| engine.name == replica));
        let engine = hinted.or_else(|| round_robin.next()).unwrap();
        let answer = engine.ask(chat, ANSWER_TOKENS).await;
        figures.prompt_tokens += chat.token_ids().len();
        figures.cached_tokens += answer.cached_tokens;
        figures.first_tokens.push(answer.time_to_first_token);
    }
    figures
}

/// The replica that a node recommends because of its cache.
async fn best_match(node: &Node, chat: &Chat) -> Option<String> {
    let answer = lookup(node, chat).await;
    let best = answer.replica_scores.into_iter().next()?;
    (answer.reason_code == "PREFIX_MATCH").then_some(best.replica_id)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an inference engine: tests/engines/install.sh"]
async fn hints_find_more_cached_tokens_than_round_robin() {
    let program = Program::installed();
    let (_, mut rng) = seeded_rng();
    let chats = chats(&mut rng);
    let mut deployment = Deployment::start(program, &[]).await;
    empty_caches(&mut deployment, &mut rng).await;
    let round_robin = measure(&deployment, &chats, false).await;
    empty_caches(&mut deployment, &mut rng).await;
    let hints = measure(&deployment, &chats, true).await;
    for (name, figures) in [("round robin", &round_robin), ("hints", &hints)] {
        println!(
            "{name}: {:.1}% of the prompt tokens were cached; first token after {:.0} ms on average, {}",
            figures.cached_share() * 100.0,
            figures.mean_first_token().as_secs_f64() * 1e3,
            figures.first_tokens.summary()
        );
    }
    assert!(hints.cached_share() > round_robin.cached_share() + 0.1, "{hints:?} {round_robin:?}");
}
