//! Ollama, which loads a model at its first request, and caches one conversation.

use super::client::Api;
use super::node::Node;
use super::pair::{PAGE_TOLERANCE, Pair, QUESTION_WORDS, SYSTEM_WORDS, TURNS};
use crate::engine::{MODEL, Program, get};
use tokio::task::block_in_place;

/// One for each engine. More conversations evict each other, and then timing decides the cached share.
const CONVERSATIONS: usize = 2;
const LISTED_MODEL: &str = "model:latest";
const UNFIT_ADVICE: [&str; 4] = ["--kv-events-config", "--enable-metrics", "--enable-cache-report", "--metrics"];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tests/engines/install.sh --ollama"]
async fn conversations_are_cached() {
    let mut pair = Pair::start(Program::Ollama, |_| Vec::new()).await;
    for api in [Api::Chat(MODEL), Api::OllamaChat(MODEL), Api::OllamaGenerate(MODEL)] {
        pair.compare_with_sticky_routing(api, CONVERSATIONS).await;
    }
    let node = pair.compare_with_sticky_routing(Api::Chat(LISTED_MODEL), CONVERSATIONS).await;
    assert!(node.check_advice(&UNFIT_ADVICE).await.to_lowercase().contains("ollama"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tests/engines/install.sh --ollama"]
async fn an_engine_with_the_model_loaded_comes_first() {
    let api = Api::OllamaChat(MODEL);
    for loaded in 0..2 {
        let mut pair = Pair::start(Program::Ollama, |_| Vec::new()).await;
        let loaded_url = pair.engines[loaded].url();
        block_in_place(|| api.ask(&loaded_url, &[pair.text(10), pair.text(10)], true));
        let node = Node::start(&pair.engines).await;
        for _ in 0..6 {
            let texts = [pair.text(SYSTEM_WORDS), pair.text(QUESTION_WORDS)];
            let reply = block_in_place(|| api.ask(&node.proxy_url, &texts, true));
            assert_eq!(format!("http://{}", reply.engine), loaded_url, "{}", reply.reason);
        }
        let other_models = get(format!("{}/api/ps", pair.engines[1 - loaded].url())).await.unwrap();
        assert!(!other_models.contains(LISTED_MODEL), "the node has made the other engine load the model");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tests/engines/install.sh --ollama"]
async fn both_engines_work_when_neither_had_the_model_loaded() {
    let mut pair = Pair::start(Program::Ollama, |_| Vec::new()).await;
    let node = Node::start(&pair.engines).await;
    let (replies, _) = pair.converse(Api::OllamaChat(MODEL), 6, std::slice::from_ref(&node.proxy_url)).await;
    assert!(replies.iter().any(|reply| reply.engine != replies[0].engine), "an engine was idle");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tests/engines/install.sh --ollama"]
async fn conversations_that_evict_each_other_are_not_predicted_as_cached() {
    let api = Api::Chat(LISTED_MODEL);
    let mut pair = Pair::start(Program::Ollama, |_| Vec::new()).await;
    for url in [pair.engines[0].url(), pair.engines[1].url()] {
        block_in_place(|| api.ask(&url, &[pair.text(10), pair.text(10)], true));
    }
    let node = Node::start(&pair.engines).await;
    pair.take_tokens(&[]);
    let mut conversations = vec![vec![pair.text(SYSTEM_WORDS)]; 6];
    for _ in 0..TURNS {
        for texts in &mut conversations {
            texts.push(pair.text(QUESTION_WORDS));
            let reply = block_in_place(|| api.ask(&node.proxy_url, texts, false));
            texts.push(reply.text);
        }
    }
    let logged = pair.take_tokens(&[]).cached_percent();
    let page = node.page_figure(conversations.len() * TURNS).await;
    let predicted = page.tokens.cached_percent();
    println!("one system prompt: the engines {logged:.1}%, page {predicted:.1}%");
    assert!(predicted <= logged + PAGE_TOLERANCE);
    assert!(!page.is_confirmed);
}
