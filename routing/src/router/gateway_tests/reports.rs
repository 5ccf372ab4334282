//! How long the reports of a gateway keep its request open.

use super::*;
use crate::api::choose::ChooseApi;
use crate::journal::RequestRecord;
use prefixd_proto::gateway::progress::Event;
use prefixd_proto::gateway::{self, ChooseRequest, ReportProgressRequest};

/// A node with one engine, as a gateway sees it.
struct Node {
    site: Site,
    api: ChooseApi,
    _sidecar: Sidecar,
}

impl Node {
    fn new() -> Self {
        let mut site = Site::new(false);
        let _sidecar = site.start_sidecar("a");
        Self { api: ChooseApi::new(Arc::clone(&site.router)), site, _sidecar }
    }

    /// Returns the length of the request.
    async fn choose(&self, request_id: u64) -> usize {
        let token_ids = tokens(request_id as u32);
        let length = token_ids.len();
        let request =
            ChooseRequest { tenant_id: "t".into(), model: "m".into(), request_id, token_ids, ..Default::default() };
        self.api.choose(request, false, Instant::now() + SECOND).await.response.engine.unwrap();
        length
    }

    fn report(&self, request_id: u64, event: Event) {
        let progress = vec![gateway::Progress { request_id, event: event.into(), status: 400, ..Default::default() }];
        self.api.report_progress(&ReportProgressRequest { tenant_id: "t".into(), progress });
    }

    fn open_tokens(&self) -> usize {
        self.site.router.work().values().map(|work| work.tracked_tokens).sum::<f64>() as usize
    }

    fn records(&self) -> Vec<Arc<RequestRecord>> {
        self.site.router.journal().flush();
        self.site.router.journal().latest(10)
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_is_open_until_its_end_or_until_its_reports_stop() {
    let node = Node::new();
    let ends = [None, Some(Event::Completed), Some(Event::Failed), Some(Event::Cancelled)];
    for (id, end) in (1..).zip(ends) {
        let length = node.choose(id).await;
        for event in [Event::Running, Event::FirstToken, Event::Running, Event::Running] {
            sleep(15 * SECOND).await;
            assert_eq!(node.open_tokens(), length, "before {event:?}");
            node.report(id, event);
        }
        match end {
            Some(event) => node.report(id, event),
            None => sleep(22 * SECOND).await,
        }
        assert_eq!(node.open_tokens(), 0, "after {end:?}");
        node.report(id, Event::Running);
        assert_eq!(node.open_tokens(), 0, "a late report after {end:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_cancellation_that_overtakes_its_call_leaves_no_load() {
    let node = Node::new();
    node.report(1, Event::Cancelled);
    node.choose(1).await;
    assert_eq!(node.open_tokens(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_frozen_node_lets_no_request_expire_for_the_reports_that_it_has_missed() {
    let node = Node::new();
    let length = node.choose(1).await;
    sleep(SECOND / 2).await;
    tokio::time::advance(30 * SECOND).await;
    sleep(5 * SECOND).await;
    assert_eq!(node.open_tokens(), length);
    sleep(17 * SECOND).await;
    assert_eq!(node.open_tokens(), 0);
}

#[tokio::test(start_paused = true)]
async fn another_node_passes_the_reports_on_to_the_holder() {
    let [holder, other] = [(); 2].map(|()| Node::new());
    holder.site.publish_to(&other.site);
    other.site.publish_to(&holder.site);
    sleep(SECOND).await;
    let length = holder.choose(1).await;
    for event in [Event::Running, Event::Running, Event::Completed] {
        sleep(15 * SECOND).await;
        assert_eq!([holder.open_tokens(), other.open_tokens()], [length; 2], "before {event:?}");
        other.report(1, event);
    }
    sleep(SECOND).await;
    assert_eq!([holder.open_tokens(), other.open_tokens()], [0; 2]);
}

#[tokio::test(start_paused = true)]
async fn a_node_neither_ends_nor_records_a_request_that_another_node_has_taken() {
    for gets_a_report in [false, true] {
        let [first, second] = [(); 2].map(|()| Node::new());
        let link = first.site.publish_to(&second.site);
        second.site.publish_to(&first.site);
        sleep(SECOND).await;
        let length = first.choose(1).await;
        sleep(SECOND + SECOND / 4).await;
        link.abort();
        sleep(SECOND / 4).await;
        second.report(1, Event::Running);
        sleep(SECOND / 4).await;
        if gets_a_report {
            first.report(1, Event::Failed);
        }
        for _ in 0..3 {
            sleep(15 * SECOND).await;
            assert_eq!((first.open_tokens(), first.records().len()), (length, 0), "with a report: {gets_a_report}");
            second.report(1, Event::Running);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_other_nodes_learn_at_once_only_of_a_choice_whose_response_may_be_stored() {
    for (field, is_urgent) in [("prompt", false), ("input", true)] {
        let [holder, other] = [(); 2].map(|()| Node::new());
        holder.site.publish_to(&other.site);
        sleep(SECOND).await;
        // The first call begins to defer updates.
        holder.choose(1).await;
        holder.report(1, Event::Completed);
        sleep(SECOND).await;
        let body = json!({"model": "m", field: "one two three ".repeat(100)}).to_string().into();
        let request = ChooseRequest { tenant_id: "t".into(), request_id: 2, body, ..Default::default() };
        holder.api.choose(request, false, Instant::now() + SECOND).await.response.engine.unwrap();
        sleep(SECOND / 1_000).await;
        assert_eq!(other.open_tokens() > 0, is_urgent, "{field}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_repeated_report_does_not_change_the_time_of_the_first_token() {
    let node = Node::new();
    node.choose(1).await;
    for event in [Event::FirstToken, Event::FirstToken, Event::Completed] {
        sleep(2 * SECOND).await;
        node.report(1, event);
    }
    assert_eq!(node.records()[0].first_token_us.map(|us| us / 1_000_000), Some(2));
}

#[tokio::test(start_paused = true)]
async fn a_request_that_ends_during_a_short_loss_of_the_link_leaves_no_load() {
    let [holder, other] = [(); 2].map(|()| Node::new());
    let link = holder.site.publish_to(&other.site);
    sleep(SECOND).await;
    let length = holder.choose(1).await;
    holder.choose(2).await;
    sleep(SECOND).await;
    link.abort();
    holder.report(2, Event::Completed);
    sleep(2 * SECOND).await;
    assert_eq!(other.open_tokens(), 2 * length);
    holder.site.publish_to(&other.site);
    for _ in 0..3 {
        sleep(14 * SECOND).await;
        assert_eq!(other.open_tokens(), length);
        holder.report(1, Event::Running);
    }
}
