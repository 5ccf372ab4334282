//! Engines that leave their requests unanswered, on a node that sends no canaries.

use super::*;
use crate::router::ticket::Ticket;

impl Site {
    /// Engines `a` and `b` with sidecars, whose gateways report first tokens.
    async fn with_sidecars() -> (Self, [Sidecar; 2]) {
        let mut site = Self::new(false);
        let sidecars = ["a", "b"].map(|replica| site.start_sidecar(replica));
        site.send("a", 100, true).await.first_token();
        (site, sidecars)
    }

    async fn send(&self, replica: &str, tokens: u32, is_stream: bool) -> Ticket {
        let first = self.started.elapsed().as_millis() as u32;
        let body = json!({"model": "m", "prompt": Vec::from_iter(first..first + tokens), "stream": is_stream});
        let mut route = self.route_in("t", &body, &[], &[replica]).await.unwrap();
        self.router.ticket(&mut route, None, Observer::Gateway)
    }

    async fn assert_no_stall_for(&self, seconds: u32) {
        for half_seconds in 0..2 * seconds {
            assert_eq!(self.stalled_after(0).await, "", "after {} s", half_seconds / 2);
        }
    }

    /// The engines that are avoided after some seconds.
    async fn stalled_after(&self, seconds: u32) -> String {
        sleep(seconds * SECOND + SECOND / 2).await;
        let stalled = self.router.conditions().into_iter().filter(|(.., condition)| condition.problem().is_some());
        Vec::from_iter(stalled.map(|(_, id, _)| id[..1].to_owned())).join(" ")
    }
}

#[tokio::test(start_paused = true)]
async fn an_engine_that_leaves_streams_unanswered_gets_one_trial_at_a_time() {
    for has_sidecars in [true, false] {
        let (site, sidecars) = Site::with_sidecars().await;
        let _sidecars = has_sidecars.then_some(sidecars);
        let _first = site.send("b", 100, true).await;
        // One request is too little evidence.
        site.assert_no_stall_for(30).await;
        let _second = site.send("b", 100, true).await;
        assert_eq!(site.stalled_after(3).await, "b");
        assert_eq!(site.chosen().await, "a");

        let mut trials = Vec::new();
        for pause in [10, 20, 30] {
            assert_eq!(site.stalled_after(pause - 3).await, "b");
            assert_eq!(site.stalled_after(3).await, "");
            trials.push(site.send("b", 100, true).await);
            assert_eq!(site.stalled_after(0).await, "b");
        }
        trials[2].first_token();
        assert_eq!(site.stalled_after(0).await, "");
        let _next = site.send("b", 100, true).await;
        assert_eq!(site.stalled_after(0).await, "");
    }
}

#[tokio::test(start_paused = true)]
async fn requests_that_their_gateways_give_up_show_a_stall() {
    for (is_stream, seconds, count, expected) in [
        (true, 5, 1, "b"),
        (false, 5, 1, ""),
        (false, 5, 2, "b"),
        (true, 1, 1, ""),
        (true, 0, 9, ""),
        (true, 1, 3, "b"),
    ] {
        let (site, _) = Site::with_sidecars().await;
        for _ in 0..count {
            let mut ticket = site.send("b", 100, is_stream).await;
            sleep(seconds * SECOND).await;
            ticket.abandon();
        }
        assert_eq!(site.stalled_after(3).await, expected, "{count} times {seconds} s, stream: {is_stream}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_requests_of_a_gateway_that_has_died_show_no_stall() {
    let (site, _) = Site::with_sidecars().await;
    for _ in 0..3 {
        let mut ticket = site.send("b", 100, true).await;
        sleep(SECOND).await;
        ticket.cancel();
    }
    site.assert_no_stall_for(10).await;
}

#[tokio::test(start_paused = true)]
async fn a_request_that_only_a_stalled_engine_may_serve_does_not_postpone_its_trial() {
    let (site, _) = Site::with_sidecars().await;
    let _tickets = [site.send("b", 100, true).await, site.send("b", 100, true).await];
    assert_eq!(site.stalled_after(4).await, "b");
    let _during_the_pause = site.send("b", 100, true).await;
    assert_eq!(site.stalled_after(10).await, "");
}

#[tokio::test(start_paused = true)]
async fn long_prefills_and_long_answers_are_no_stall() {
    let (site, _) = Site::with_sidecars().await;
    let _tickets = [site.send("b", 100, false).await, site.send("b", 100, false).await];
    site.assert_no_stall_for(300).await;

    let (site, _) = Site::with_sidecars().await;
    let _tickets =
        [site.send("b", 30_000, true).await, site.send("b", 100, true).await, site.send("b", 100, true).await];
    site.assert_no_stall_for(30).await;
    assert_eq!(site.stalled_after(4).await, "b");
}

#[tokio::test(start_paused = true)]
async fn counters_that_stand_still_outrank_the_reports_of_gateways() {
    let (site, [_a, b]) = Site::with_sidecars().await;
    let generate = |tokens| b.change(|reading| reading.ranks[0].work_counter = Some(tokens));
    b.change(|reading| reading.ranks[0].running_requests = Some(2));
    let _tickets = [site.send("b", 100, false).await, site.send("b", 100, false).await];
    for tokens in 1..20 {
        generate(tokens);
        assert_eq!(site.stalled_after(1).await, "");
    }

    sleep(2 * SECOND).await;
    let mut tickets = [site.send("b", 100, false).await, site.send("b", 100, true).await];
    tickets[1].first_token();
    assert_eq!(site.stalled_after(4).await, "b");
    generate(20);
    assert_eq!(site.stalled_after(1).await, "");
}

#[tokio::test(start_paused = true)]
async fn idle_counters_show_a_stall_only_while_they_are_read_and_gateways_wait() {
    for (case, expected) in [("frozen", "b"), ("never sent", ""), ("sidecar killed", "")] {
        let (site, [_a, b]) = Site::with_sidecars().await;
        sleep(2 * SECOND).await;
        let tickets = [site.send("b", 100, false).await, site.send("b", 100, false).await];
        if case != "never sent" {
            tickets.iter().for_each(Ticket::renew);
        }
        let _b = (case != "sidecar killed").then_some(b);
        assert_eq!(site.stalled_after(5).await, expected, "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_retry_of_an_unanswered_request_goes_to_another_engine() {
    for (case, expected) in [
        ("still open", "a"),
        ("in the answer", "a"),
        ("given up", "a"),
        ("given up early", "b"),
        ("never sent", "b"),
        ("answered since", "b"),
        ("much later", "b"),
        ("no other engine", "b"),
    ] {
        let mut site = Site::with_engines(&["a", "b"]);
        site.report(ReportRequest { epoch: 2, ..report("b", &tokens(1)) });
        let mut ticket = site.router.ticket(&mut site.route(&completion(1)).await, None, Observer::Gateway);
        if case == "in the answer" {
            ticket.first_token();
        }
        sleep(if case == "given up early" { SECOND } else { 5 * SECOND }).await;
        match case {
            "never sent" => ticket.cancel(),
            "given up" | "given up early" | "much later" => ticket.abandon(),
            _ => ticket.renew(),
        }
        if case == "answered since" {
            ticket.complete();
        }
        sleep(if case == "much later" { 30 * SECOND } else { SECOND }).await;
        let excluded: &[&str] = if case == "no other engine" { &["a"] } else { &[] };
        assert_eq!(&*site.route_in("t", &completion(1), excluded, &[]).await.unwrap().replica.id, expected, "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_gauge_that_is_stuck_keeps_no_working_engine_out() {
    for sign in ["trial", "whole response", "first token without metrics"] {
        let (site, [_a, b]) = Site::with_sidecars().await;
        b.change(|reading| reading.ranks[0].running_requests = Some(2));
        let mut tickets = [site.send("b", 100, true).await, site.send("b", 100, true).await];
        assert_eq!(site.stalled_after(4).await, "b");
        match sign {
            "trial" => sleep(10 * SECOND).await,
            "whole response" => tickets[0].complete(),
            _ => {
                b.change(|reading| reading.ranks.clear());
                sleep(2 * SECOND).await;
                tickets[0].first_token();
            }
        }
        assert_eq!(site.stalled_after(0).await, "", "{sign}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_that_hangs_everywhere_leaves_half_of_the_engines_unless_their_counters_are_stuck() {
    for (running, expected) in [(0, 2), (1, 1)] {
        let (mut site, [_a, b]) = Site::with_sidecars().await;
        let sidecars = [b, site.start_sidecar("c"), site.start_sidecar("d")];
        for sidecar in &sidecars {
            sidecar.change(|reading| reading.ranks[0].running_requests = Some(running));
        }
        sleep(SECOND).await;
        let mut tickets = Vec::new();
        for replica in ["b", "c", "d"] {
            tickets.push(site.send(replica, 100, true).await);
        }
        sleep(6 * SECOND).await;
        tickets.iter_mut().for_each(Ticket::abandon);
        assert_eq!(site.stalled_after(0).await, "b c d");
        assert_eq!(site.chosen().await.split(' ').count(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_stalled_engine_gets_no_retry_and_ranks_behind_one_whose_sidecar_restarts() {
    let (mut site, _sidecars) = Site::with_sidecars().await;
    let _others = ["c", "d"].map(|replica| site.start_sidecar(replica));
    sleep(SECOND).await;
    let mut tickets = Vec::new();
    for replica in ["b", "c", "d"] {
        for seed in 0..2 {
            let body = json!({"model": "m", "prompt": tokens(seed), "stream": true});
            let mut route = site.route_in("t", &body, &[], &[replica]).await.unwrap();
            tickets.push(site.router.ticket(&mut route, None, Observer::Gateway));
        }
    }
    assert_eq!(site.stalled_after(6).await, "b c d");
    tickets.iter_mut().for_each(Ticket::abandon);
    let retry = json!({"model": "m", "prompt": tokens(0), "stream": true});
    let routes = futures::future::join_all((0..20).map(|_| site.route(&retry))).await;
    assert!(routes.iter().all(|route| &*route.replica.id == "a"));

    let epoch = site.register("t", "e", "http://e.invalid:8000");
    site.report(ReportRequest { epoch, leaving: true, ..report("e", &[]) });
    assert_eq!(site.chosen_in("t", &[], &["b", "e"]).await, "e");
}

#[tokio::test(start_paused = true)]
async fn the_retry_of_a_request_that_a_rank_has_left_unanswered_goes_to_the_working_rank() {
    let mut site = Site::new(false);
    let sidecar = site.start_sidecar("b");
    site.register_rank("t", "b1", "http://b.invalid:8000", 1);
    site.report(report("b", &tokens(1)));
    sidecar.change(|reading| reading.ranks.push(RankReading { rank: 1, ..reading.ranks[0] }));
    sleep(2 * SECOND).await;
    let ticket = site.router.ticket(&mut site.route(&completion(1)).await, None, Observer::Gateway);
    for generated in 1..=6 {
        sidecar.change(|reading| reading.ranks[1].work_counter = Some(generated));
        sleep(SECOND).await;
    }
    ticket.renew();
    assert_eq!(&*site.route(&completion(1)).await.replica.id, "b1");
}

#[tokio::test(start_paused = true)]
async fn prompts_that_their_gateways_give_up_explain_no_further_silence() {
    for tokens in [100, 30_000] {
        let (site, _) = Site::with_sidecars().await;
        let mut tickets = [site.send("b", 30_000, false).await, site.send("b", tokens, false).await];
        sleep(5 * SECOND).await;
        tickets.iter_mut().for_each(Ticket::abandon);
        assert_eq!(site.stalled_after(3).await, "b", "{tokens}");
    }
}

#[tokio::test(start_paused = true)]
async fn no_engine_is_avoided_while_all_are_silent() {
    let (site, _) = Site::with_sidecars().await;
    let mut tickets = Vec::new();
    for replica in ["a", "b", "a", "b"] {
        tickets.push(site.send(replica, 100, true).await);
    }
    site.assert_no_stall_for(20).await;
    tickets[0].first_token();
    assert_eq!(site.stalled_after(0).await, "b");
}

#[tokio::test(start_paused = true)]
async fn streams_prove_nothing_if_the_gateways_report_no_first_tokens() {
    let site = Site::with_engines(&["a", "b"]);
    for _ in 0..2 {
        let mut tickets = [site.send("b", 100, true).await, site.send("b", 100, true).await];
        site.assert_no_stall_for(60).await;
        site.send("a", 100, true).await.first_token();
        tickets.iter_mut().for_each(Ticket::complete);
    }
}

#[tokio::test(start_paused = true)]
async fn the_other_nodes_learn_of_a_stall_and_of_its_end() {
    let (site, _) = Site::with_sidecars().await;
    let (peer, _) = Site::with_sidecars().await;
    site.publish_to(&peer);
    let mut tickets = [site.send("b", 100, true).await, site.send("b", 100, true).await];
    assert_eq!(peer.stalled_after(4).await, "b");
    tickets[0].first_token();
    assert_eq!(peer.stalled_after(0).await, "");
}
