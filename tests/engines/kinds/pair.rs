//! Two engines of one kind, and the comparison of the proxy with sticky routing on them.

use super::client::{Api, Reply, Tokens};
use super::node::Node;
use crate::engine::{Engine, Program};
use prefixd_harness::options::seeded_rng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use std::collections::BTreeMap;
use tempfile::TempDir;

pub const SYSTEM_WORDS: usize = 150;
pub const QUESTION_WORDS: usize = 80;
pub const TURNS: usize = 5;
/// Percentage points by which the cached share may be below that of sticky routing.
const STICKY_TOLERANCE: f64 = 2.0;
/// Percentage points by which the page may differ from the engines.
pub const PAGE_TOLERANCE: f64 = 5.0;

pub struct Pair {
    pub engines: [Engine; 2],
    program: Program,
    /// Words that are one token each.
    words: Vec<String>,
    rng: StdRng,
    /// Lines of each engine's log whose tokens have been counted.
    counted_lines: [usize; 2],
    _folder: TempDir,
}

impl Pair {
    /// Starts two engines, each with the flags that `flags` returns for it.
    pub async fn start(program: Program, flags: impl Fn(&Engine) -> Vec<String>) -> Self {
        program.assert_installed();
        let folder = tempfile::tempdir().unwrap();
        let mut engines = ["a", "b"].map(|name| Engine::new(program, name, folder.path()));
        for engine in &mut engines {
            engine.flags = flags(engine);
            engine.restart();
        }
        for engine in &mut engines {
            engine.wait_ready().await;
        }
        let words = std::fs::read_to_string(program.folder().join("model/words.txt")).unwrap();
        let words = words.lines().map(|word| format!(" {word}")).collect();
        let (_, rng) = seeded_rng();
        Self { engines, program, words, rng, counted_lines: [0; 2], _folder: folder }
    }

    /// A random text with this number of words.
    pub fn text(&mut self, words: usize) -> String {
        let mut text = String::new();
        for _ in 0..words {
            text.push_str(self.words.choose(&mut self.rng).unwrap());
        }
        text
    }

    /// The engines' own count of tokens since the last call. `replies` are the responses since then.
    pub fn take_tokens(&mut self, replies: &[Reply]) -> Tokens {
        let mut counts = Vec::new();
        for reply in replies {
            let timings = &reply.last_event["timings"];
            counts.extend(timings["cache_n"].as_u64().zip(timings["prompt_n"].as_u64()));
        }
        for (engine, counted_lines) in self.engines.iter().zip(&mut self.counted_lines) {
            for line in engine.log().lines().skip(*counted_lines) {
                *counted_lines += 1;
                counts.extend(logged_tokens(self.program, line));
            }
        }
        let mut tokens = Tokens::default();
        for (cached, computed) in counts {
            tokens.cached += cached;
            tokens.prompt += cached + computed;
        }
        tokens
    }

    /// Runs concurrent conversations with different system prompts. Each conversation stays with one of the URLs.
    pub async fn converse(&mut self, api: Api, conversations: usize, urls: &[String]) -> (Vec<Reply>, Tokens) {
        self.take_tokens(&[]);
        let mut tasks = Vec::new();
        for url in urls.iter().cycle().take(conversations) {
            let url = url.clone();
            let mut script = vec![self.text(SYSTEM_WORDS)];
            script.extend((0..TURNS).map(|_| self.text(QUESTION_WORDS)));
            tasks.push(tokio::task::spawn_blocking(move || api.converse(&url, &script)));
        }
        let mut replies = Vec::new();
        for task in tasks {
            replies.extend(task.await.unwrap());
        }
        let tokens = self.take_tokens(&replies);
        (replies, tokens)
    }

    /// Runs conversations of the same size directly on the engines and through a new node, and compares the cached
    /// shares with each other and with the page. Returns the node.
    pub async fn compare_with_sticky_routing(&mut self, api: Api, conversations: usize) -> Node {
        let engine_urls = self.engines.each_ref().map(Engine::url);
        let (_, sticky) = self.converse(api, conversations, &engine_urls).await;
        let node = Node::start(&self.engines).await;
        let (replies, routed) = self.converse(api, conversations, std::slice::from_ref(&node.proxy_url)).await;
        let page = node.page_figure(replies.len()).await;

        let mut engines = BTreeMap::<&str, usize>::new();
        let mut reasons = BTreeMap::<&str, usize>::new();
        for reply in &replies {
            *engines.entry(&reply.engine).or_default() += 1;
            *reasons.entry(&reply.reason).or_default() += 1;
        }
        let [sticky, routed, shown] = [sticky, routed, page.tokens].map(Tokens::cached_percent);
        let mark = if page.is_confirmed { "" } else { " (unconfirmed)" };
        println!("{api:?}: sticky {sticky:.1}%, prefixd {routed:.1}%, page {shown:.1}%{mark}; {engines:?} {reasons:?}");
        assert!(sticky > 50.0, "the engines don't cache the conversations");
        assert_eq!(engines.len(), 2, "an engine was idle");
        assert!(!reasons.keys().any(|reason| reason.starts_with("unknown")), "requests weren't understood");
        assert!(routed >= sticky - STICKY_TOLERANCE, "sticky routing is better");
        assert!(!page.is_confirmed || (shown - routed).abs() <= PAGE_TOLERANCE, "the page is wrong");
        let responses_have_hits = self.program == Program::LlamaCpp;
        assert!(page.is_confirmed || !responses_have_hits, "the cached tokens of the responses weren't read");
        node
    }
}

/// The cached and the computed tokens in a line of an engine's log. llama.cpp has them in its responses instead.
fn logged_tokens(program: Program, line: &str) -> Option<(u64, u64)> {
    let number_after = |label: &str| line.split_once(label)?.1.split([' ', ',']).next()?.parse::<u64>().ok();
    match program {
        Program::Sglang => number_after("#cached-token: ").zip(number_after("#new-token: ")),
        Program::Ollama => number_after(" used=").zip(number_after(" remaining=")),
        _ => None,
    }
}
