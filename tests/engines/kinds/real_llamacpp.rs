//! llama.cpp, which runs one request in each of its slots.

use super::client::{Api, header};
use super::node::Node;
use super::pair::Pair;
use crate::engine::{MODEL, Program};
use std::io::Read;
use std::sync::mpsc::{self, Sender, TryRecvError};
use std::thread::JoinHandle;

/// More than the four slots that one engine has by default.
const CONVERSATIONS: usize = 6;
const UNFIT_ADVICE: [&str; 3] = ["--kv-events-config", "--enable-metrics", "--enable-cache-report"];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tests/engines/install.sh --llamacpp"]
async fn conversations_are_cached_without_flags() {
    let mut pair = Pair::start(Program::LlamaCpp, |_| Vec::new()).await;
    pair.compare_with_sticky_routing(Api::Chat("unlisted"), CONVERSATIONS).await;
    pair.compare_with_sticky_routing(Api::LlamaCppCompletion, CONVERSATIONS).await;
    let node = pair.compare_with_sticky_routing(Api::Chat(MODEL), CONVERSATIONS).await;
    assert!(node.check_advice(&UNFIT_ADVICE).await.contains("llama.cpp"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tests/engines/install.sh --llamacpp"]
async fn conversations_are_cached_with_metrics() {
    let mut pair = Pair::start(Program::LlamaCpp, |_| vec!["--metrics".to_owned()]).await;
    let node = pair.compare_with_sticky_routing(Api::Chat(MODEL), CONVERSATIONS).await;
    node.check_advice(&UNFIT_ADVICE).await;
}

/// A response that occupies a slot until the value is dropped.
struct EndlessStream {
    engine: String,
    reader: JoinHandle<()>,
    _keep_reading: Sender<()>,
}

impl EndlessStream {
    /// Returns when the request has a slot, since llama.cpp sends no headers before.
    fn start(url: &str, texts: &[String]) -> Self {
        let api = Api::Chat(MODEL);
        let mut body = api.body(texts, true);
        body["max_tokens"] = 10_000_000.into();
        body["ignore_eos"] = true.into();
        let response = tokio::task::block_in_place(|| api.post(url, &body));
        let engine = header(&response, "x-prefixd-engine");
        let (sender, receiver) = mpsc::channel();
        let reader = std::thread::spawn(move || {
            let mut body = response.into_body().into_reader();
            while receiver.try_recv() == Err(TryRecvError::Empty) && body.read_exact(&mut [0; 1024]).is_ok() {}
        });
        Self { engine, reader, _keep_reading: sender }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tests/engines/install.sh --llamacpp"]
async fn no_request_waits_for_a_slot_while_the_other_engine_has_one() {
    const SLOTS: usize = 3;
    let flags = ["--parallel".to_owned(), SLOTS.to_string(), "--context-shift".to_owned()];
    let mut pair = Pair::start(Program::LlamaCpp, |_| flags.to_vec()).await;
    let node = Node::start(&pair.engines).await;
    // A long shared prefix makes the engine of the first request the best one for all others.
    let system = pair.text(1_000);
    let mut streams: Vec<EndlessStream> = Vec::new();
    for _ in 0..2 * SLOTS {
        let stream = EndlessStream::start(&node.proxy_url, &[system.clone(), pair.text(10)]);
        println!("a stream runs on {}", stream.engine);
        assert!(!streams.iter().any(|earlier| earlier.reader.is_finished()), "the request waited for another one");
        streams.push(stream);
    }
    assert_eq!(streams.iter().filter(|stream| stream.engine == streams[0].engine).count(), SLOTS);
    node.wait_for_overview("the load", |overview| (0..2).all(|at| overview["engines"][at]["running"] == SLOTS)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tests/engines/install.sh --llamacpp"]
async fn a_turn_that_waits_behind_a_long_answer_moves_to_a_free_slot() {
    let api = Api::Chat(MODEL);
    let flags = ["--parallel", "1", "--context-shift"].map(str::to_owned);
    for is_stream in [true, false] {
        let mut pair = Pair::start(Program::LlamaCpp, |_| flags.to_vec()).await;
        let node = Node::start(&pair.engines).await;
        // After this short request, the node expects a short wait for the slot.
        let mut texts = vec![pair.text(1_000), pair.text(10)];
        let first = tokio::task::block_in_place(|| api.ask(&node.proxy_url, &texts, is_stream));
        texts.extend([first.text, pair.text(10)]);
        let stream = EndlessStream::start(&node.proxy_url, &texts);
        let second = tokio::task::block_in_place(|| api.ask(&node.proxy_url, &texts, is_stream));
        assert_ne!(second.engine, stream.engine);
        assert!(!stream.reader.is_finished(), "the running request was disturbed");
        node.page_figure(2).await;
    }
}
