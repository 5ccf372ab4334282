//! Programs that make calls with one of the clients. They read one JSON object from each line of the standard input, and answer each with a line.

use prefixd_harness::addresses::AddressRange;
use prefixd_harness::cluster::{Cluster, WAIT_LIMIT};
use rustix::process::Pid;
use serde_json::{Value, json};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::OnceLock;
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

/// Size of the blocks of all prompts, unless a test wants another.
pub const BLOCK_TOKENS: u32 = 16;
/// Time between two lookups for the same prompt.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Language of a client.
#[derive(Clone, Copy, Debug)]
pub enum Language {
    Rust,
    Go,
    Python,
    PythonAsync,
}

/// A running driver. It is killed when the value is dropped.
pub struct Driver {
    /// Language of the client.
    pub client: &'static str,
    process: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
}

impl Language {
    fn name(self) -> &'static str {
        match self {
            Self::Rust => "Rust",
            Self::Go => "Go",
            Self::Python => "Python",
            Self::PythonAsync => "PythonAsync",
        }
    }

    /// Program and arguments of the driver.
    fn command(self) -> Vec<PathBuf> {
        static GO_DRIVER: OnceLock<PathBuf> = OnceLock::new();
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        let (command, made_by) = match self {
            Self::Rust => (vec![rust_driver()], "cargo build -p prefixd-client --example driver"),
            Self::Go => (vec![GO_DRIVER.get_or_init(|| build_go_driver(root)).clone()], "go build"),
            Self::Python | Self::PythonAsync => (
                vec![root.join("target/clients/python/bin/python"), root.join("clients/python/tests/driver.py")],
                "clients/python/check.sh",
            ),
        };
        assert!(command.iter().all(|file| file.exists()), "run {made_by} first");
        command
    }
}

/// Cargo builds the examples of a package with its tests.
fn rust_driver() -> PathBuf {
    Path::new(env!("CARGO_BIN_EXE_prefixd")).with_file_name("examples/driver")
}

fn build_go_driver(root: &Path) -> PathBuf {
    let driver = root.join("target/clients/go-driver");
    let mut command = std::process::Command::new("go");
    command.args(["build", "-o"]).arg(&driver).arg("./internal/driver").current_dir(root.join("clients/go"));
    assert!(command.status().expect("Go is installed").success(), "the driver of the Go client can't be built");
    driver
}

impl Driver {
    /// Starts a driver for each client. Each has a tenant of its own.
    pub async fn start_all(languages: &[Language], servers: &[String], block_tokens: u32) -> Vec<Self> {
        futures::future::join_all(languages.iter().map(|language| Self::start(*language, servers, block_tokens))).await
    }

    /// Starts the driver of one client. Its lookups wait longer than by default, because the machine may be busy.
    pub async fn start(language: Language, servers: &[String], block_tokens: u32) -> Self {
        let seconds = if matches!(language, Language::Python | Language::PythonAsync) { 5 } else { 2 };
        Self::with_lookup_timeout(language, servers, block_tokens, Some(Duration::from_secs(seconds))).await
    }

    /// Starts the driver of one client, with a timeout for choices and lookups, or else with the client's default.
    pub async fn with_lookup_timeout(
        language: Language,
        servers: &[String],
        block_tokens: u32,
        timeout: Option<Duration>,
    ) -> Self {
        let command = language.command();
        let (file, arguments) = command.split_first().unwrap();
        // It accepts connections, and never answers.
        static PROXY: OnceLock<TcpListener> = OnceLock::new();
        let proxy = PROXY.get_or_init(|| TcpListener::bind("127.0.0.1:0").unwrap()).local_addr().unwrap();
        let mut process = Command::new(file)
            .envs(["HTTPS_PROXY", "https_proxy"].map(|name| (name, format!("http://{proxy}"))))
            .args(arguments)
            .args(matches!(language, Language::PythonAsync).then_some("asyncio"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let input = process.stdin.take().unwrap();
        let output = BufReader::new(process.stdout.take().unwrap()).lines();
        let mut driver = Self { client: language.name(), process, input, output };
        let settings = json!({
            "servers": servers,
            "tenant": language.name(),
            "model": "m",
            "hash_scheme": "s",
            "block_tokens": block_tokens,
            "lookup_timeout_ms": timeout.map(|timeout| timeout.as_millis()),
        });
        driver.expect(settings, json!({"ok": true})).await;
        driver
    }

    pub fn process_id(&self) -> Pid {
        self.process.id().and_then(|id| Pid::from_raw(id.cast_signed())).unwrap()
    }

    /// Makes a call, and returns its answer.
    pub async fn call(&mut self, operation: Value) -> Value {
        let line = format!("{operation}\n");
        self.input.write_all(line.as_bytes()).await.unwrap();
        self.input.flush().await.unwrap();
        let answer = tokio::time::timeout(WAIT_LIMIT, self.output.next_line()).await;
        let answer = answer.unwrap_or_else(|_| panic!("the {} client does not answer {operation}", self.client));
        let answer = answer.unwrap().unwrap_or_else(|| panic!("the {} driver ended at {operation}", self.client));
        serde_json::from_str(&answer).unwrap()
    }

    /// Makes a call, and asserts its answer.
    pub async fn expect(&mut self, operation: Value, answer: Value) {
        let found = self.call(operation.clone()).await;
        assert_eq!(found, answer, "the {} client, {operation}", self.client);
    }

    /// Makes a call, and asserts that it succeeds.
    pub async fn run(&mut self, operation: Value) {
        self.expect(operation, json!({"ok": true})).await;
    }

    /// Repeats a call until all nodes have applied what its answer depends on.
    pub async fn wait(&mut self, operation: Value, answer: Value) {
        let began = Instant::now();
        loop {
            let found = self.call(operation.clone()).await;
            if found == answer {
                return;
            }
            assert!(began.elapsed() < WAIT_LIMIT, "the {} client, {operation}: {found}", self.client);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Reports that replica r1 has cached a prompt.
    pub async fn report(&mut self, tokens: &[u32]) {
        self.run(json!({"op": "report", "replica": "r1", "tokens": tokens})).await;
    }

    /// Reports that replica r1 has evicted a prompt.
    pub async fn evict(&mut self, tokens: &[u32]) {
        self.run(json!({"op": "evict", "replica": "r1", "tokens": tokens})).await;
    }
}

/// Runs the same steps with all clients at a time.
pub async fn each(drivers: &mut [Driver], steps: impl AsyncFn(&mut Driver)) {
    let mut running = Vec::new();
    for driver in drivers {
        running.push(steps(driver));
    }
    futures::future::join_all(running).await;
}

/// Starts a cluster of one node, and a driver for each client.
pub async fn start_one_node(languages: &[Language], flags: &[&str]) -> (Cluster, Vec<Driver>) {
    let mut cluster = Cluster::new(1, flags);
    cluster.start().await;
    let drivers = Driver::start_all(languages, &servers(&cluster), BLOCK_TOKENS).await;
    (cluster, drivers)
}

/// Restarts a cluster without its data.
pub async fn wipe(cluster: &mut Cluster) {
    cluster.kill_all();
    for node in &cluster.nodes {
        node.delete_data();
    }
    cluster.start().await;
}

/// gRPC addresses of all nodes.
pub fn servers(cluster: &Cluster) -> Vec<String> {
    cluster.nodes.iter().map(|node| format!("{}:9090", node.host)).collect()
}

/// Addresses without a server, while the range lives.
pub fn unused_servers() -> (std::sync::Arc<AddressRange>, Vec<String>) {
    let range = AddressRange::reserve();
    let servers = (0..3).map(|number| format!("{}:9090", range.host(number))).collect();
    (range, servers)
}

/// A prompt of this number of blocks that shares none with other prompts.
pub fn prompt(number: u32, blocks: u32) -> Vec<u32> {
    (0..blocks * BLOCK_TOKENS).map(|position| number * 1_000_000 + position).collect()
}
