//! Tenants with so many engines that a request reads only a sample of its model's.

use super::*;
use crate::engines::large_pool::LARGE;

const ENGINES: usize = 3 * LARGE;

fn names(numbers: std::ops::Range<usize>) -> Vec<String> {
    numbers.map(|number| format!("e{number}")).collect()
}

fn urls(numbers: std::ops::Range<usize>) -> Vec<String> {
    numbers.map(|number| format!("http://e{number}.invalid:8000/v1")).collect()
}

fn borrowed(names: &[String]) -> Vec<&str> {
    names.iter().map(String::as_str).collect()
}

impl Site {
    /// A site whose engines have the model `m`, of which `e0` has cached the prompt with the seed 1.
    async fn large() -> Self {
        let mut site = Self::with_engines(&borrowed(&names(0..ENGINES)));
        site.report(report("e0", &tokens(1)));
        sleep(SECOND).await;
        site
    }

    /// Registers an engine of another model, with an adapter of its own.
    fn register_model(&mut self, model: &str, replica: &str) {
        let info = EngineInfo {
            address: format!("http://{replica}.invalid:8000"),
            scheme: "vllm".into(),
            block_tokens: BLOCK_TOKENS,
            adapters: vec![format!("adapter of {replica}")],
            ..Default::default()
        };
        let (number, id) =
            (self.index.applied_index() + 1, ReplicaId { model: model.into(), ..replica_id("t", replica) });
        let registration = Registration { number, cluster_id: 1, id, is_new_cache: true, info };
        self.apply(Command::RegisterEngine(Box::new(registration)));
    }

    /// The replica that gets a request, or the reason why none does. The request ends at once.
    async fn one_choice(&self, json: &Value, excluded: &[String], allowed: &[String]) -> String {
        match self.route_in("t", json, &borrowed(excluded), &borrowed(allowed)).await {
            Ok(route) => {
                route.assigned.update(&Progress::Rejected);
                route.replica.id.to_string()
            }
            Err(reason) => reason.as_str().to_owned(),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn requests_with_names_share_their_samples() {
    let site = Site::large().await;
    let tenant = site.router.pools.tenant("t").unwrap();
    let kept_sizes = || BTreeSet::from_iter(tenant.pools().large.iter().map(|(_, pool)| pool.len()));
    for excluded in [names(0..1), urls(1..9)] {
        site.one_choice(&completion(2), &excluded, &[]).await;
        assert_eq!(kept_sizes(), [ENGINES].into());
        site.one_choice(&completion(2), &[], &[]).await;
    }
    site.one_choice(&completion(2), &names(0..1), &urls(0..100)).await;
    assert_eq!(kept_sizes(), [100, ENGINES].into());
}

#[tokio::test(start_paused = true)]
async fn a_sample_has_the_longest_match_unless_the_request_rules_it_out() {
    let site = Site::large().await;
    let prompt = completion(1);
    for _ in 0..50 {
        assert_eq!(site.one_choice(&prompt, &names(1..9), &[]).await, "e0");
        assert_eq!(site.one_choice(&prompt, &[], &urls(0..100)).await, "e0");
        for (excluded, allowed, expected) in [
            (urls(0..ENGINES / 2), vec![], ENGINES / 2..ENGINES),
            (names(0..ENGINES - 1), vec![], ENGINES - 1..ENGINES),
            (vec![], urls(1..101), 1..101),
            (vec![], names(101..201), 101..201),
            (names(0..50), urls(0..100), 50..100),
            (vec![], urls(7..8), 7..8),
        ] {
            let chosen = site.one_choice(&prompt, &excluded, &allowed).await;
            assert!(names(expected.clone()).contains(&chosen), "{chosen} for {expected:?}");
        }
    }
    assert_eq!(site.one_choice(&prompt, &names(0..ENGINES), &[]).await, "none_allowed");
    assert_eq!(site.one_choice(&prompt, &[], &["nobody".into()]).await, "none_allowed");
    let unregistered = urls(ENGINES..ENGINES + 1);
    assert!(site.one_choice(&prompt, &[], &unregistered).await.contains(&format!("e{ENGINES}.invalid")));
}

#[tokio::test(start_paused = true)]
async fn a_request_gets_only_the_engines_of_its_model_among_many() {
    let mut site = Site::new(false);
    for (number, replica) in names(0..ENGINES).iter().enumerate() {
        site.register_model(&format!("m{}", number / 2), replica);
    }
    sleep(SECOND).await;
    let of = |model: &str| json!({"model": model, "prompt": "Hello"});
    let listed = |site: &Site, model| site.router.engines_of_model("t", None, model);
    assert_eq!(site.one_choice(&of("m3"), &names(6..7), &[]).await, "e7");
    assert_eq!(site.one_choice(&of("m3"), &[], &urls(0..7)).await, "e6");
    assert_eq!(site.one_choice(&of("m3"), &[], &urls(0..6)).await, "none_allowed");
    assert_eq!(site.one_choice(&of("adapter of e9"), &[], &[]).await, "e9");
    assert_eq!(site.one_choice(&of("other"), &[], &[]).await, "unknown_model");
    let before = listed(&site, "m3");
    assert_eq!(Vec::from_iter(before.replicas.iter().map(|replica| &*replica.id)), ["e6", "e7"]);
    assert!(Arc::ptr_eq(&before, &listed(&site, "m3")), "the list is made once");

    site.register_model("m3", "new");
    sleep(SECOND).await;
    assert_eq!(site.one_choice(&of("m3"), &names(6..8), &[]).await, "new");
    assert_ne!(listed(&site, "m3").version, before.version);
}

#[tokio::test(start_paused = true)]
async fn a_choice_needs_no_lock_that_a_choice_for_another_model_holds() {
    let mut site = Site::new(false);
    site.register_model("first", "a");
    site.register_model("second", "b");
    sleep(SECOND).await;
    let tenant = site.router.pools.tenant("t").unwrap();
    let pools = tenant.pools();
    let [first, second] = [0, 1].map(|at| std::ptr::from_ref(&*tenant.ledgers.of(&pools.known[at].key)));
    for (model, replica) in [("first", "a"), ("second", "b")] {
        assert_eq!(site.one_choice(&json!({"model": model, "prompt": "Hello"}), &[], &[]).await, replica);
    }
    assert_ne!(first, second);
    let requests = [0, 1].map(|at| tenant.ledgers.of(&pools.known[at].key).usage().requests);
    assert_eq!(requests, [1, 1]);
}

#[tokio::test(start_paused = true)]
async fn an_engine_serves_its_own_spelling_of_a_name_that_another_engine_lists() {
    let mut site = Site::large().await;
    for (engine, adapter) in [("vllm", "m:math"), ("sglang", "math")] {
        let address = format!("http://{engine}.invalid:8000");
        let (scheme, adapters) = ("vllm".into(), vec![adapter.into()]);
        let info = EngineInfo { address, engine: engine.into(), scheme, adapters, ..Default::default() };
        let (number, id) = (site.index.applied_index() + 1, replica_id("t", engine));
        let registration = Registration { number, cluster_id: 1, id, is_new_cache: true, info };
        site.apply(Command::RegisterEngine(Box::new(registration)));
    }
    sleep(SECOND).await;
    let json = json!({"model": "m:math", "prompt": "Hello"});
    assert_eq!(site.one_choice(&json, &["vllm".into()], &[]).await, "sglang");
    assert_eq!(site.router.engines_of_model("t", None, "m:math").replicas.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_sample_has_an_engine_whose_context_is_long_enough() {
    let mut site = Site::new(false);
    let all = names(0..100);
    let sidecars = Vec::from_iter(all.iter().map(|name| site.start_sidecar(name)));
    for (number, sidecar) in sidecars.iter().enumerate() {
        sidecar.request.lock().context_tokens = if number < 2 { 4_096 } else { 512 };
    }
    sleep(3 * SECOND).await;
    for seed in 0..30 {
        assert_eq!(site.one_choice(&completion(seed), &names(0..1), &all).await, "e1");
    }
}

#[tokio::test(start_paused = true)]
async fn requests_without_a_model_reach_all_models_and_leave_them_their_locks() {
    let mut site = Site::new(false);
    site.register_model("first", "a");
    site.register_model("second", "b");
    sleep(SECOND).await;
    let body = site.router.new_body(ClientId::of_tenant("t"));
    let mut chosen = BTreeSet::new();
    for _ in 0..64 {
        let request = RouteRequest { path: "/v1/models", ..request("t", &body, &EngineNames::ANY) };
        chosen.insert(site.router.route(&request).await.unwrap().replica.id.to_string());
    }
    assert_eq!(Vec::from_iter(chosen), ["a", "b"]);
    let tenant = site.router.pools.tenant("t").unwrap();
    assert_eq!(tenant.ledgers.each().filter(|ledger| ledger.usage().requests > 0).count(), 2);
}

#[tokio::test(start_paused = true)]
async fn the_fallback_for_a_request_without_a_model_has_engines_only_if_all_serve_one_model() {
    for engines in [2, ENGINES] {
        let mut site = Site::with_engines(&borrowed(&names(0..engines)));
        let listed = |site: &Site, model| site.router.engines_of_model("t", None, model).replicas.len();
        sleep(SECOND).await;
        assert_eq!((listed(&site, ""), listed(&site, "unknown")), (engines, 0));
        site.register_model("other", "x");
        sleep(2 * SECOND).await;
        assert_eq!((listed(&site, ""), listed(&site, "m")), (0, engines));
    }
}
