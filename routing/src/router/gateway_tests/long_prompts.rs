//! Requests that are much work: batches, and prompts that take long to tokenize.

use super::*;
use crate::api::choose::ChooseApi;
use prefixd_proto::gateway::{ChooseRequest, ChooseResponse};

impl Site {
    async fn choose(&self, request_id: u64, body: &Value) -> ChooseResponse {
        let body = body.to_string().into();
        let request = ChooseRequest { tenant_id: "t".into(), request_id, body, ..Default::default() };
        let api = ChooseApi::new(Arc::clone(&self.router));
        api.choose(request, false, Instant::now() + 60 * SECOND).await.response
    }
}

#[tokio::test]
async fn a_repeated_call_takes_the_tokens_of_the_first_node() {
    let site = Site::with_tokenizer();
    let peer = Site::with_tokenizer();
    site.publish_to(&peer);
    // The subscription has begun once the other tasks wait.
    tokio::time::pause();
    sleep(SECOND).await;
    tokio::time::resume();
    let chat = json!({"model": "m", "messages": [{"role": "user", "content": "w1 ".repeat(22_000)}]});
    let repeat = async {
        while !peer.router.identifier.is_tokenized_elsewhere(7) {
            tokio::task::yield_now().await;
        }
        peer.choose(7, &chat).await
    };
    let both = tokio::time::timeout(60 * SECOND, futures::future::join(site.choose(7, &chat), repeat));
    // The peer has no room to tokenize the prompt by itself.
    let _slots = Vec::from_iter(std::iter::from_fn(|| peer.router.tokenizer().workers().admit("t")));
    let (first, second) = both.await.unwrap();
    assert_eq!((first.prompt_tokens, second.prompt_tokens), (22_002, 22_002));
}

#[tokio::test(start_paused = true)]
async fn a_batch_counts_as_all_its_prompts_and_answers() {
    let site = Site::with_engines(&["a", "b"]);
    let prompts = Vec::from_iter((0..100).map(|seed| vec![seed; if seed < 16 { 5 } else { 20 }]));
    let mut batch = site.route(&json!({"model": "m", "prompt": prompts, "stream": true})).await;
    assert_eq!(batch.prompt_tokens, 16 * 5 + 84 * 20);
    let mut tickets = vec![site.router.ticket(&mut batch, None, Observer::Gateway)];
    for seed in 100..180 {
        tickets.last_mut().unwrap().first_token();
        sleep(SECOND / 5).await;
        let prompt = Vec::from_iter(seed * 100..seed * 100 + 20);
        let mut route = site.route(&json!({"model": "m", "prompt": prompt, "stream": true})).await;
        assert_ne!(route.replica.id, batch.replica.id, "request {}", tickets.len());
        tickets.push(site.router.ticket(&mut route, None, Observer::Gateway));
    }
}
