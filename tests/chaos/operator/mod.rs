//! An operator makes right and wrong changes at random, under continuous load. No unforced change fails a request.
//! Each round ends with a fault that does, and whose cause the status must name.

pub(crate) mod fleet;

use crate::proxy::PROXY_PORT;
use axum::routing::get;
use fleet::{Clients, ENGINE_KEY, State, TOKEN, set_state, start_engine};
use prefixd_harness::cluster::Cluster;
use prefixd_harness::command_line::{ctl, prefixd};
use prefixd_harness::findings::has_finding;
use prefixd_harness::http::metric;
use prefixd_harness::options::{is_long, rounds, seeded_rng, sized};
use prefixd_test_support::certs::{TestCa, TestFiles};
use prefixd_test_support::stub_engine::StubEngine;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rustix::process::Signal;

const STATES: [State; 5] = [State::Serving, State::Serving, State::Loading, State::OtherModel, State::OtherKey];
/// Addresses without an engine.
const TYPOS: [&str; 2] = ["http://gpu1.invalid:8000", "http://127.0.0.1:1"];

/// A fault that no check can prevent.
#[derive(Copy, Clone, Debug)]
enum Fault {
    EnginesFail,
    EnginesChangeTheirKey,
    ForcedRemoval,
    UntrustedCertificate,
}

struct Operator {
    cluster: Cluster,
    engines: Vec<StubEngine>,
    files: TestFiles,
    ca: TestCa,
    rng: StdRng,
}

impl Operator {
    async fn start(nodes: u32, rng: StdRng) -> (Self, Clients) {
        let engines = STATES.map(start_engine).to_vec();
        let files = TestFiles::new();
        let mut cluster = Cluster::new(nodes, &["--reload-interval=200ms"]);
        for node in &mut cluster.nodes {
            node.flags.push(format!("--proxy-addr={}:{PROXY_PORT}", node.host));
            for flag in ["config", "engine-key-file", "tenant-token-file", "tls-cert-file", "tls-key-file"] {
                node.flags.push(format!("--{flag}={}", files.path(flag).display()));
            }
        }
        let mut operator = Self { cluster, engines, files, ca: TestCa::new(), rng };
        operator.correct_files();
        operator.cluster.start().await;
        let roots = prefixd_net::roots(operator.ca.pem().as_bytes()).unwrap();
        let clients = Clients::start(&operator.cluster, prefixd_net::client_config(roots, None, None).ok());
        clients.assert_served(&operator.cluster).await;
        (operator, clients)
    }

    fn correct_files(&self) {
        self.files.write("config", &format!("engines = '{},{}'", self.engines[0].url(), self.engines[1].url()));
        self.files.write("engine-key-file", ENGINE_KEY);
        self.files.write("tenant-token-file", &format!("{TOKEN} default"));
        self.write_certificate(&self.ca, 2100);
    }

    /// Lists the engine of the other model beside the serving engines.
    fn list_both_models(&self) {
        let urls = [0, 1, 3].map(|number| self.engines[number].url());
        self.files.write("config", &format!("engines = '{}'", urls.join(",")));
    }

    /// Waits until a node has a healthy engine for the other model.
    async fn wait_for_other_model(&self, node: usize) {
        let serves_other_model = async || {
            let list = ctl(&self.cluster, node, &["engine", "list", "--json"]).await.json();
            let mut engines = list["engines"].as_array().unwrap().iter();
            let is_served = engines.any(|engine| engine["model"] == "other" && engine["condition"] == "healthy");
            if is_served { Ok(()) } else { Err(list.to_string()) }
        };
        self.cluster.wait("the other model", serves_other_model).await;
    }

    fn write_certificate(&self, ca: &TestCa, expiry_year: i32) {
        let hosts: Vec<&str> = self.cluster.nodes.iter().map(|node| node.host.as_str()).collect();
        let certificate = ca.issue_until(&hosts, expiry_year);
        self.files.write("tls-cert-file", &certificate.cert);
        self.files.write("tls-key-file", &certificate.key);
    }

    fn any_url(&mut self) -> String {
        let serving = self.engines[..2].iter();
        let urls: Vec<String> =
            serving.chain(&self.engines).map(StubEngine::url).chain(TYPOS.map(str::to_owned)).collect();
        urls.choose(&mut self.rng).unwrap().clone()
    }

    /// Makes one change, and describes it.
    async fn change(&mut self, clients: &Clients) -> String {
        let node = self.rng.random_range(..self.cluster.nodes.len());
        let url = self.any_url();
        match self.rng.random_range(0..14) {
            0..6 => {
                let command = ["add", "undrain", "remove", "drain --deadline=0s"].choose(&mut self.rng).unwrap();
                let line = format!("engine {command} {url}");
                let output = ctl(&self.cluster, node, &line.split(' ').collect::<Vec<_>>()).await;
                format!("{line}: succeeded={}", output.succeeded)
            }
            6..9 => {
                let content = format!("engines = '{url},{}'", self.any_url());
                self.files.write("config", &content);
                self.cluster.nodes[node].signal(Signal::HUP);
                content
            }
            9 | 10 => self.damage_a_file(),
            11 => {
                self.correct_files();
                "corrected the files".to_owned()
            }
            12 => self.upgrade(node).await,
            _ => {
                // Unlike an upgrade, a restart has no running process to compare its files with.
                self.correct_files();
                let _avoided = clients.avoid(node).await;
                self.cluster.nodes[node].stop_cleanly().await;
                self.cluster.start().await;
                format!("restarted n{node}")
            }
        }
    }

    fn damage_a_file(&mut self) -> String {
        if self.rng.random_bool(0.2) {
            self.write_certificate(&self.ca, 2020);
            return "an expired certificate".to_owned();
        }
        let mistakes = [
            ("config", "engines = ['http".to_owned()),
            ("config", String::new()),
            ("engine-key-file", "mistyped".to_owned()),
            ("tenant-token-file", format!("{TOKEN} infre:default")),
            ("tls-key-file", self.ca.issue(&["other"]).key),
        ];
        let (file, content) = mistakes.choose(&mut self.rng).unwrap();
        self.files.write(file, content);
        format!("{file}: {content:.20}")
    }

    /// Starts a successor with the files as they are. If it exits, the operator corrects them and tries again.
    async fn upgrade(&mut self, number: usize) -> String {
        const HANDED_OVER: &str = "the successor serves";
        let before = self.cluster.nodes[number].log_count(HANDED_OVER);
        self.cluster.nodes[number].start_successor();
        let node = &self.cluster.nodes[number];
        let outcome = async || match node.exit_status() {
            Some(_) => Ok(false),
            None if node.log_count(HANDED_OVER) > before => Ok(true),
            None => Err("it is starting"),
        };
        let has_taken_over = self.cluster.wait("the successor", outcome).await;
        if !has_taken_over {
            let is_back = async || node.status().await.filter(|status| status.ready).ok_or("not ready");
            self.cluster.wait("the previous process", is_back).await;
            self.correct_files();
            // A reload may have added the other model, and a successor refuses to end its service.
            self.list_both_models();
            let has_one_key = async || {
                let status = node.status().await.ok_or("no answer")?;
                if has_finding(&status, "engine_key_pending") { Err("it is pending") } else { Ok(()) }
            };
            self.cluster.wait("the corrected key", has_one_key).await;
            self.cluster.upgrade(number).await;
        }
        self.cluster.wait_ready().await;
        format!("upgraded n{number}: at first attempt={has_taken_over}")
    }

    async fn inject(&self, fault: Fault) {
        for engine in &self.engines {
            match fault {
                Fault::EnginesFail => set_state(engine, State::Failing),
                Fault::EnginesChangeTheirKey => set_state(engine, State::OtherKey),
                Fault::ForcedRemoval => {
                    _ = ctl(&self.cluster, 0, &["engine", "remove", "--force", &engine.url()]).await
                }
                Fault::UntrustedCertificate => self.write_certificate(&TestCa::new(), 2100),
            }
        }
    }

    /// Causes a fault, and waits until every node names its cause.
    async fn assert_named(&self, fault: Fault) {
        self.inject(fault).await;
        let cause = match fault {
            Fault::EnginesFail => "an engine failed",
            Fault::EnginesChangeTheirKey => "--engine-key-file",
            Fault::ForcedRemoval => "no engine is available",
            Fault::UntrustedCertificate => "TLS handshakes failed",
        };
        let code = match fault {
            Fault::UntrustedCertificate => "handshakes_failing",
            _ => "requests_failing",
        };
        let series = format!(r#"prefixd_findings{{code="{code}",severity="failing"}}"#);
        for (number, node) in self.cluster.nodes.iter().enumerate() {
            let is_named = async || {
                let output = ctl(&self.cluster, number, &["status"]).await;
                let verdict = output.stdout.lines().next().unwrap_or_default();
                let is_failing = !output.succeeded && metric(node, &series).await >= 1.0;
                if is_failing && verdict.contains(cause) {
                    return Ok(());
                }
                // A removal can release a held-back reload, whose engines then serve the clients.
                if matches!(fault, Fault::ForcedRemoval) {
                    self.inject(fault).await;
                }
                Err(output.text())
            };
            self.cluster.wait(cause, is_named).await;
        }
    }
}

async fn play(nodes: u32, faults: [Fault; 2]) {
    let (seed, mut rng) = seeded_rng();
    let changes = if is_long() { 40 } else { sized(5, 12) };
    for fault in faults.into_iter().cycle().take(rounds(2, 8) as usize) {
        let (mut operator, clients) = Operator::start(nodes, rng).await;
        for _ in 0..changes {
            println!("{}", operator.change(&clients).await);
            clients.assert_served(&operator.cluster).await;
        }
        operator.correct_files();
        let requests = clients.assert_served(&operator.cluster).await;
        operator.assert_named(fault).await;
        operator.cluster.assert_no_panic();
        println!("CHAOS operator seed={seed} nodes={nodes} changes={changes} requests={requests} fault={fault:?}");
        rng = operator.rng;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mistakes_on_one_node_fail_no_request() {
    play(1, [Fault::EnginesChangeTheirKey, Fault::UntrustedCertificate]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mistakes_on_three_nodes_fail_no_request() {
    play(3, [Fault::EnginesFail, Fault::ForcedRemoval]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reload_waits_for_its_new_engine_and_a_refused_key_is_not_used() {
    let (operator, clients) = Operator::start(1, seeded_rng().1).await;
    let Operator { cluster, engines, files, .. } = &operator;
    let loading = &engines[2];
    // The first probe of the engine then ends only after the next change of the file.
    loading.route("/metrics", get(std::future::pending::<()>));
    files.write("config", &format!("engines = '{}'", loading.url()));
    cluster.wait_log("no healthy engine would serve", 1).await;
    set_state(loading, State::Serving);
    cluster.wait_log("reloaded the settings file", 1).await;
    files.write("config", &format!("engines = '{},other={}'", TYPOS[0], loading.url()));
    cluster.wait_log("no healthy engine would serve the pool default", 2).await;
    files.write("config", &format!("engines = '{}'", loading.url()));
    files.write("engine-key-file", "mistyped");
    cluster.wait_status(0, "a finding", |status| has_finding(status, "engine_key_pending")).await;
    assert!(!cluster.nodes[0].command().status().unwrap().success());
    cluster.wait_log("would lack the previous key", 1).await;
    clients.assert_served(cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upgrade_waits_for_a_file_that_keeps_the_model_of_a_reload() {
    let (mut operator, clients) = Operator::start(1, seeded_rng().1).await;
    operator.list_both_models();
    operator.wait_for_other_model(0).await;
    operator.correct_files();
    operator.cluster.wait_log("no healthy engine would serve \"other\"", 1).await;
    operator.upgrade(0).await;
    operator.cluster.wait_log("the running process serves \"other\"", 1).await;
    clients.assert_served(&operator.cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_holds_back_a_reload_keeps_its_last_engine() {
    let (mut operator, clients) = Operator::start(3, seeded_rng().1).await;
    let [shared, second, other_model] = [0, 1, 3].map(|number| operator.engines[number].url());
    operator.files.write("config", &format!("engines = '{shared},{other_model}'"));
    operator.wait_for_other_model(0).await;
    // n0 holds back this file, which lacks the other model. n1 restarts with it.
    operator.files.write("config", &format!("engines = '{shared},{second}'"));
    let _avoided = clients.avoid(1).await;
    operator.cluster.nodes[1].stop_cleanly().await;
    operator.cluster.start().await;
    let cluster = &operator.cluster;
    for command in ["drain", "remove"] {
        // Until n1 has probed the second engine, it refuses the command by itself.
        let is_refused_by_peer = async || {
            let output = ctl(cluster, 1, &["engine", command, &shared]).await;
            output.assert_refused(&["last healthy engine"]);
            if output.stderr.contains("whose settings list other engines") { Ok(()) } else { Err(output.text()) }
        };
        cluster.wait("the refusal of a peer", is_refused_by_peer).await;
    }
    // No engine is starting, so there is nothing to wait for.
    ctl(cluster, 1, &["engine", "drain", "--wait", &shared]).await.assert_refused(&["last healthy engine"]);
    assert!(ctl(cluster, 1, &["engine", "drain", &second]).await.succeeded);
    clients.assert_served(cluster).await;
    drop(clients);
    assert!(ctl(cluster, 1, &["engine", "remove", "--force", &shared]).await.succeeded);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reload_that_replaces_the_default_pool_fails_no_request() {
    let (operator, clients) = Operator::start(1, seeded_rng().1).await;
    let new = start_engine(State::Serving);
    operator.files.write("config", &format!("engines = 'renamed={}'", new.url()));
    operator.cluster.wait_log("reloaded the settings file", 1).await;
    clients.assert_served(&operator.cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_engine_that_refuses_the_key_replaces_no_other() {
    let (operator, clients) = Operator::start(1, seeded_rng().1).await;
    let Operator { cluster, engines, files, .. } = &operator;
    let refusing = start_engine(State::OtherKey);
    files.write("config", &format!("engines = '{},{}'", engines[0].url(), refusing.url()));
    cluster.wait_status(0, "a finding", |status| has_finding(status, "engine_key_refused")).await;
    for command in ["drain", "remove"] {
        ctl(cluster, 0, &["engine", command, &engines[0].url()]).await.assert_refused(&["last healthy engine"]);
    }
    clients.assert_served(cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_check_names_each_path_that_a_start_could_not_use() {
    let files = TestFiles::new();
    let below_a_file = format!("{}/name", files.write("file", ""));
    for flag in ["--access-log", "--record-trace", "--addr-file", "--tokenizer-models-dir", "--data-dir"] {
        let output = prefixd(&["serve", "--check", "--proxy-addr=127.0.0.1:0", flag, &below_a_file]).await;
        output.assert_refused(&[flag, "is not a directory"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_commands_find_a_node_by_one_flag_and_name_a_missing_proxy() {
    let engine = crate::proxy::plain_engine(axum::body::Body::empty);
    let mut cluster = Cluster::new(1, &["--engines", &engine]);
    cluster.start().await;
    let server = format!("--server={}:9090", cluster.nodes[0].host);
    for ([command, argument], words) in [
        (["ctl", "status"], "set --proxy-addr"),
        (["top", "--once"], "Set --proxy-addr"),
        (["doctor", "--send-request"], "has answered a chat"),
    ] {
        let has_words = async || {
            let text = prefixd(&[command, argument, &server]).await.text();
            if text.contains(words) { Ok(()) } else { Err(text) }
        };
        cluster.wait(words, has_words).await;
    }
}
