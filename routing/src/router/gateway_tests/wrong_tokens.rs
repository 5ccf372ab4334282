//! Conversations for which the engine has other tokens than the node's tokenizer.

use super::*;
use crate::api::choose::ChooseApi;
use prefixd_proto::gateway::ChooseRequest;
use prefixd_test_support::model::{BEGIN, END, write_model};

const WORDS: u32 = 400;

/// The requests of one chat. All chats share their system prompt.
struct Chat(Vec<Vec<u32>>);

impl Chat {
    fn new(word: u32) -> Self {
        Self(vec![vec![0; 64], vec![word; WORDS as usize]])
    }

    fn next_turn(&mut self) {
        self.0.extend([vec![1; 20], vec![2; 20]]);
    }

    fn body(&self) -> Value {
        let roles = ["system"].into_iter().chain(["user", "assistant"].into_iter().cycle());
        let text = |words: &[u32]| words.iter().map(|word| format!("w{word} ")).collect::<String>();
        let messages = roles.zip(&self.0).map(|(role, words)| json!({"role": role, "content": text(words)}));
        json!({"model": "m", "messages": Vec::from_iter(messages)})
    }

    /// The tokens by the node's template.
    fn tokens(&self) -> Vec<u32> {
        self.0.iter().flat_map(|words| [BEGIN].iter().chain(words)).copied().chain([END]).collect()
    }

    /// The tokens by a template that agrees only on the system prompt.
    fn other_tokens(&self) -> Vec<u32> {
        let mut tokens = self.tokens();
        tokens.insert(70, END);
        tokens
    }
}

impl Site {
    pub(super) fn with_tokenizer() -> Self {
        let dir = tempfile::tempdir().unwrap();
        write_model(&dir.path().join("m"));
        let mut site = Self::with_models(false, 1 << 30, LocalModels::load(dir.path()).unwrap().0);
        for name in ["a", "b"] {
            site.register("t", name, &format!("http://{name}.invalid:8000"));
        }
        site
    }

    /// Routes a chat to `b`, which answers it and caches these tokens.
    async fn answer(&mut self, chat: &Chat, cached: &[u32], reports_progress: bool) {
        let mut route = self.route_in("t", &chat.body(), &[], &["b"]).await.unwrap();
        if reports_progress {
            self.router.ticket(&mut route, None, Observer::Gateway).complete();
        }
        tokio::task::yield_now().await;
        self.cache(cached);
    }

    /// Reports that `b` has cached these tokens, or without tokens, that it has evicted all.
    fn cache(&mut self, tokens: &[u32]) {
        let epoch = self.index.view().engine(&replica_id("t", "b")).unwrap().engine.epoch;
        let sequence = self.index.applied_index();
        self.report(ReportRequest { epoch, sequence, cleared: tokens.is_empty(), ..report("b", tokens) });
    }

    /// What a dry run predicts for `b`: the cached tokens, and whether that is exact.
    async fn predicted(&self, chat: &Chat) -> (u32, bool) {
        let route = self.dry_run(chat).await;
        (route.cached_tokens, !route.is_estimate)
    }

    async fn dry_run(&self, chat: &Chat) -> Route {
        let (body, allowed) = (self.body(&chat.body()), ["b".to_owned()]);
        let names = EngineNames { excluded: &[], allowed: &allowed };
        self.router.route(&RouteRequest { is_dry_run: true, ..request("t", &body, &names) }).await.unwrap()
    }
}

/// Advances the time. It must run while the tokenizer works on its own thread.
async fn pass(seconds: u32) {
    tokio::time::pause();
    sleep(seconds * SECOND).await;
    tokio::time::resume();
}

#[tokio::test]
async fn blocks_that_appear_a_little_late_confirm_the_tokens_on_all_nodes() {
    let (mut site, mut peer) = (Site::with_tokenizer(), Site::with_tokenizer());
    site.publish_to(&peer);
    let chat = Chat::new(3);
    site.answer(&chat, &[], false).await;
    pass(1).await;
    // The engine first reports another prompt.
    site.cache(&tokens(1));
    pass(2).await;
    assert!(!site.dry_run(&Chat::new(4)).await.is_exact(), "exact without evidence");
    site.cache(&chat.tokens());
    peer.cache(&chat.tokens());
    pass(3).await;
    for node in [site, peer] {
        assert!(node.dry_run(&Chat::new(4)).await.is_exact());
    }
}

#[tokio::test]
async fn a_conversation_whose_blocks_never_appear_keeps_its_engine_on_all_nodes() {
    for (reports_progress, pause) in [(true, 7), (false, 22), (true, 200)] {
        let (mut site, peer) = (Site::with_tokenizer(), Site::with_tokenizer());
        site.publish_to(&peer);
        let mut chat = Chat::new(3);
        site.answer(&chat, &chat.other_tokens(), reports_progress).await;
        pass(pause).await;
        chat.next_turn();
        let (tokens, is_exact) = peer.predicted(&chat).await;
        assert!(tokens > WORDS && !is_exact, "at the peer: {tokens} tokens after {pause} s");

        // Further turns need no pause.
        for _ in 0..3 {
            let (tokens, is_exact) = site.predicted(&chat).await;
            assert!(tokens > WORDS && !is_exact, "{tokens} tokens after {pause} s");
            site.answer(&chat, &chat.other_tokens(), reports_progress).await;
            chat.next_turn();
        }
    }
}

#[tokio::test]
async fn blocks_that_appear_and_leave_were_evicted_also_beside_a_conversation_with_other_tokens() {
    for delay in [0, 30] {
        let mut site = Site::with_tokenizer();
        let (mut right, mut wrong) = (Chat::new(3), Chat::new(4));
        site.answer(&wrong, &wrong.other_tokens(), true).await;
        site.answer(&right, &right.tokens()[..64], true).await;
        pass(delay).await;
        site.cache(&right.tokens());
        pass(40).await;
        right.next_turn();
        wrong.next_turn();
        assert_eq!(site.predicted(&right).await, (464, true), "after {delay} s");

        site.cache(&[]);
        pass(1).await;
        assert_eq!(site.predicted(&right).await, (0, true), "after {delay} s");
        assert!(site.predicted(&wrong).await.0 > WORDS);
    }
}

#[tokio::test]
async fn a_prompt_that_its_engine_has_failed_gets_no_placement_later() {
    let site = Site::with_tokenizer();
    let chat = Chat::new(3);
    let mut route = site.route_in("t", &chat.body(), &[], &["b"]).await.unwrap();
    site.router.ticket(&mut route, None, Observer::Gateway).status(500);
    pass(40).await;
    assert_eq!(site.predicted(&chat).await, (0, true));
}

#[tokio::test]
async fn a_conversation_without_pauses_becomes_an_estimate_too() {
    let mut site = Site::with_tokenizer();
    let mut chat = Chat::new(3);
    for _ in 0..8 {
        site.answer(&chat, &chat.other_tokens(), true).await;
        pass(1).await;
        chat.next_turn();
    }
    let (tokens, is_exact) = site.predicted(&chat).await;
    assert!(tokens > WORDS && !is_exact, "{tokens} tokens");
}

#[tokio::test]
async fn a_prompt_that_is_never_computed_leaves_the_index_in_use() {
    for is_cancelled in [true, false] {
        let mut site = Site::with_tokenizer();
        let (mut first, lost) = (Chat::new(3), Chat::new(4));
        site.answer(&first, &first.tokens(), true).await;
        pass(1).await;
        first.next_turn();
        let body = if is_cancelled { first.body() } else { lost.body() };
        let mut route = site.route_in("t", &body, &[], &["b"]).await.unwrap();
        if is_cancelled {
            site.router.ticket(&mut route, None, Observer::Gateway).abandon();
        }
        pass(40).await;
        assert_eq!(site.predicted(&Chat::new(5)).await, (64, true), "cancelled: {is_cancelled}");
        site.cache(&[]);
        assert_eq!(site.predicted(&first).await, (0, true), "cancelled: {is_cancelled}");
    }
}

#[tokio::test]
async fn all_nodes_call_answers_exact_only_while_the_index_confirms_the_tokens() {
    let (mut site, peer) = (Site::with_tokenizer(), Site::with_tokenizer());
    site.publish_to(&peer);
    let is_exact = async |site: &Site| {
        let (here, there) = (site.dry_run(&Chat::new(99)).await, peer.dry_run(&Chat::new(99)).await);
        assert_eq!(here.is_exact(), there.is_exact());
        here.is_exact()
    };
    let greeting = Chat(vec![vec![0; 64], vec![1]]);
    site.answer(&greeting, &greeting.tokens(), true).await;
    pass(2).await;
    assert!(!is_exact(&site).await, "only the system prompt has matched");
    site.answer(&Chat::new(3), &Chat::new(3).tokens(), true).await;
    pass(2).await;
    assert!(is_exact(&site).await);

    let mut route = site.route_in("t", &Chat::new(4).body(), &[], &["b"]).await.unwrap();
    site.router.ticket(&mut route, None, Observer::Gateway).complete();
    pass(130).await;
    assert!(is_exact(&site).await, "an engine that reports nothing refutes nothing");
    for word in 5..15 {
        assert_eq!(site.router.differing_tokens().len(), usize::from(word >= 13));
        site.answer(&Chat::new(word), &Chat::new(word).other_tokens(), true).await;
        pass(7).await;
        assert!(!is_exact(&site).await);
    }
    assert_eq!(peer.router.differing_tokens().len(), 1);
    pass(600).await;
    assert!(site.router.differing_tokens().is_empty() && !is_exact(&site).await);
}

#[tokio::test(start_paused = true)]
async fn the_prediction_for_an_engine_without_resume_points_is_never_exact() {
    let mut site = Site::new(false);
    let sidecar = site.start_sidecar("a");
    for ignores_resume_points in [false, true] {
        sidecar.request.lock().ignores_resume_points = ignores_resume_points;
        sleep(2 * SECOND).await;
        assert_eq!(site.route(&completion(1)).await.is_exact(), !ignores_resume_points);
    }
}

#[tokio::test]
async fn the_length_of_a_chat_that_its_engine_prepares_by_other_rules_is_an_estimate() {
    let question = Chat::new(3);
    let begun_answer = Chat(vec![vec![0; 64], vec![3; 64], vec![1; 20]]);
    for (engine, chat, is_exact) in
        [("vllm", &begun_answer, true), ("sglang", &question, true), ("sglang", &begun_answer, false)]
    {
        let mut site = Site::with_tokenizer();
        for name in ["a", "b"] {
            let mut registration = site.index.view().engine(&replica_id("t", name)).unwrap().engine.registration;
            registration.info.engine = engine.into();
            registration.number = site.index.applied_index() + 1;
            site.apply(Command::RegisterEngine(Box::new(registration)));
        }
        assert_eq!(site.dry_run(chat).await.has_exact_length, is_exact, "{engine}, {} messages", chat.0.len());
    }
}

#[tokio::test]
async fn only_confirmed_tokens_count_as_a_lookup_of_their_blocks() {
    let mut site = Site::with_tokenizer();
    let api = ChooseApi::new(Arc::clone(&site.router));
    let blocks = async || {
        let request =
            ChooseRequest { tenant_id: "t".into(), body: Chat::new(4).body().to_string().into(), ..Default::default() };
        api.choose(request, true, Instant::now() + 60 * SECOND).await.outcome.unwrap().lookup.unwrap().hashes.len()
    };
    assert_eq!(blocks().await, 0);
    site.answer(&Chat::new(3), &Chat::new(3).tokens(), true).await;
    pass(2).await;
    assert_eq!(blocks().await, Chat::new(4).tokens().len() / BLOCK_TOKENS as usize);
}
