//! A cluster of `prefixd serve` processes: start, kill, pause and stop its nodes, read their status and logs, and wait
//! for conditions.

use crate::addresses::AddressRange;
use crate::proxy::{Proxy, proxy_addr};
use prefixd_net::tls::{self, ClientTls};
use prefixd_net::{FlagFile, IdentityFiles, client_config_from_files};
use prefixd_proto::admin::admin_client::AdminClient;
use prefixd_proto::admin::{DigestRequest, StatusRequest, StatusResponse};
use prefixd_proto::inferencecache::inference_cache_client::InferenceCacheClient;
use prefixd_test_support::certs::TestCa;
use rustix::process::{Pid, Signal, kill_process};
use std::collections::BTreeSet;
use std::fmt::Display;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tonic::transport::{Channel, Endpoint};

/// Longest wait for a condition that a healthy cluster reaches within seconds. Busy machines stall.
pub const WAIT_LIMIT: Duration = Duration::from_secs(90);
/// Time between two checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// One node, running or not. Changed fields take effect at its next start.
pub struct Node {
    pub name: String,
    pub host: String,
    pub data_dir: PathBuf,
    /// Address that the ports are bound to; `host` if there is none.
    pub bind_host: Option<String>,
    /// Command that starts the node, such as `nsenter … --`, in front of the binary.
    pub launcher: Vec<String>,
    /// Entries of `--peers`, which is left out when there are none.
    pub peers: Vec<String>,
    pub flags: Vec<String>,
    pub env: Vec<(String, String)>,
    /// Certificate for calls to the node port, if that requires one.
    tls: Option<ClientTls>,
    process: Mutex<Option<Child>>,
    /// Earlier processes, which finish their responses after an upgrade.
    predecessors: Mutex<Vec<Child>>,
    starts: u32,
}

/// The nodes of one test. They are killed when it ends.
pub struct Cluster {
    pub nodes: Vec<Node>,
    pub addresses: Arc<AddressRange>,
    root: TempDir,
}

impl Cluster {
    /// Nodes n0, n1, … that list each other as peers. None is started.
    pub fn new(size: u32, flags: &[&str]) -> Self {
        let lists: Vec<Vec<u32>> = (0..size).map(|_| (0..size).collect()).collect();
        Self::with_peer_lists(&lists, flags)
    }

    /// One node for each list; the list holds the numbers of its peers.
    pub fn with_peer_lists(lists: &[Vec<u32>], flags: &[&str]) -> Self {
        let root = tempfile::tempdir().unwrap();
        let addresses = AddressRange::reserve();
        let nodes = lists.iter().zip(0..).map(|(list, i)| Node {
            name: format!("n{i}"),
            host: addresses.host(i),
            data_dir: root.path().join(format!("n{i}")),
            bind_host: None,
            launcher: Vec::new(),
            peers: list.iter().map(|j| format!("n{j}={}:9091", addresses.host(*j))).collect(),
            flags: flags.iter().map(ToString::to_string).collect(),
            env: Vec::new(),
            tls: None,
            process: Mutex::default(),
            predecessors: Mutex::default(),
            starts: 0,
        });
        Self { nodes: nodes.collect(), addresses, root }
    }

    /// Nodes that reach each other through a proxy.
    pub fn with_proxy(size: u32, flags: &[&str], seed: u64) -> (Self, Proxy) {
        let mut cluster = Self::new(size, flags);
        let hosts: Vec<String> = cluster.nodes.iter().map(|node| node.host.clone()).collect();
        for (i, node) in cluster.nodes.iter_mut().enumerate() {
            let addr = |to: usize| if to == i { format!("{}:9091", node.host) } else { proxy_addr(&node.host, to) };
            node.peers = (0..hosts.len()).map(|to| format!("n{to}={}", addr(to))).collect();
        }
        (cluster, Proxy::new(&hosts, seed))
    }

    /// Enables mutual TLS on the node ports, with one certificate for all hosts. Returns the flags of the nodes.
    pub fn enable_mutual_tls(&mut self) -> Vec<String> {
        let authority = TestCa::new();
        let certificate = authority.issue(&Vec::from_iter(self.nodes.iter().map(|node| node.host.as_str())));
        let write = |flag: &'static str, pem: &str| {
            let path = self.root().join(flag);
            std::fs::write(&path, pem).unwrap();
            FlagFile { flag, path }
        };
        let cert = write("node-tls-cert-file", &certificate.cert);
        let key = write("node-tls-key-file", &certificate.key);
        let ca = write("node-tls-ca-file", &authority.pem());
        let identity = IdentityFiles { cert, key };
        let config = client_config_from_files(&ca, Some(&identity)).unwrap();
        let tls: ClientTls = Arc::new(move || config.clone());
        let flags = [identity.cert, identity.key, ca].map(|file| format!("--{}={}", file.flag, file.path.display()));
        for node in &mut self.nodes {
            node.flags.extend(flags.clone());
            node.tls = Some(tls.clone());
        }
        flags.into()
    }

    /// Starts every node that doesn't run, and waits until all are ready.
    pub async fn start(&mut self) -> Vec<StatusResponse> {
        self.start_all();
        self.wait_ready().await
    }

    /// Starts every node that doesn't run.
    pub fn start_all(&mut self) {
        self.nodes.iter_mut().for_each(Node::start);
    }

    /// Starts a successor of node `i`, and waits until it has taken over. The predecessor may still have responses open.
    pub async fn upgrade(&mut self, i: usize) {
        const HANDED_OVER: &str = "the successor serves";
        let before = self.nodes[i].log_count(HANDED_OVER);
        self.nodes[i].start_successor();
        let attempt = async || {
            self.nodes[i].assert_running();
            if self.nodes[i].log_count(HANDED_OVER) > before { Ok(()) } else { Err("not yet") }
        };
        self.wait("the handover", attempt).await;
    }

    /// Sends SIGKILL to all nodes before it waits for the first one, as in a power cut.
    pub fn kill_all(&self) {
        self.nodes.iter().for_each(|node| node.signal(Signal::KILL));
        self.nodes.iter().for_each(Node::kill);
    }

    /// Repeats `attempt` until it succeeds. Fails with its last error and the nodes' logs after [`WAIT_LIMIT`].
    pub async fn wait<T, E: Display>(&self, what: &str, mut attempt: impl AsyncFnMut() -> Result<T, E>) -> T {
        let began = Instant::now();
        loop {
            match attempt().await {
                Ok(value) => return value,
                Err(error) => {
                    assert!(began.elapsed() < WAIT_LIMIT, "timed out waiting for {what}: {error}\n{}", self.logs());
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the status of node `i` meets a condition. Fails if the node exits.
    pub async fn wait_status(&self, i: usize, what: &str, meets: impl Fn(&StatusResponse) -> bool) -> StatusResponse {
        let attempt = async || {
            self.nodes[i].assert_running();
            let status = self.nodes[i].status().await;
            status.clone().filter(|status| meets(status)).ok_or(format!("{status:#?}"))
        };
        self.wait(&format!("n{i} to report {what}"), attempt).await
    }

    /// Waits until some words occur at least this often in the logs of all nodes together. A node may act before it
    /// logs.
    pub async fn wait_log(&self, words: &str, count: usize) {
        let attempt = async || {
            let found: usize = self.nodes.iter().map(|node| node.log_count(words)).sum();
            if found >= count { Ok(()) } else { Err(format!("found {found} times")) }
        };
        self.wait(&format!("{words:?}, {count} times in the logs"), attempt).await;
    }

    /// Waits until node `i` is ready and a voter.
    pub async fn wait_voter(&self, i: usize) -> StatusResponse {
        self.wait_status(i, "being a ready voter", |status| status.ready && is_voter(status)).await
    }

    /// Waits until node `i` is a ready voter, and its new disk has replaced the disk `old_id` among the members.
    pub async fn wait_rejoined(&self, i: usize, old_id: u64) -> StatusResponse {
        let is_replaced = |status: &StatusResponse| status.members.iter().all(|member| member.node_id != old_id);
        self.wait_status(i, "a new disk", |status| status.ready && is_voter(status) && is_replaced(status)).await
    }

    /// Waits until every running node is ready and reports the same running leader.
    pub async fn wait_ready(&self) -> Vec<StatusResponse> {
        let attempt = async || {
            let mut statuses = Vec::new();
            let running = self.nodes.iter().filter(|node| node.is_running()).collect::<Vec<_>>();
            for node in &running {
                node.assert_running();
                statuses.extend(node.status().await);
            }
            // Survivors may report a dead leader until they have elected another one.
            let leader = statuses.iter().find(|status| status.role == "leader").map(|status| status.node_id);
            let agree = leader.is_some() && statuses.iter().all(|status| status.ready && status.leader == leader);
            if agree && statuses.len() == running.len() { Ok(statuses) } else { Err(format!("{statuses:#?}")) }
        };
        self.wait("all nodes to be ready with one leader", attempt).await
    }

    /// Waits until the cluster is ready, and gives the leader's number.
    pub async fn leader(&self) -> usize {
        let statuses = self.wait_ready().await;
        let leader = statuses.iter().find(|status| Some(status.node_id) == status.leader).unwrap();
        self.nodes.iter().position(|node| node.name == leader.node_name).unwrap()
    }

    /// Gives the number of a node that reports itself as the leader, whatever the others report.
    pub async fn any_leader(&self) -> usize {
        let attempt = async || {
            for (i, node) in self.nodes.iter().enumerate().filter(|(_, node)| node.is_running()) {
                if node.status().await.is_some_and(|status| status.role == "leader") {
                    return Ok(i);
                }
            }
            Err("no node leads")
        };
        self.wait("a leader", attempt).await
    }

    /// Waits until all running nodes have applied what any has applied now, and asserts that they have the same digest
    /// at an index from there on. Returns the index.
    pub async fn assert_digests_equal(&self) -> u64 {
        let newest = self.wait_ready().await.iter().map(|status| status.applied_index).max().unwrap();
        let attempt = async || {
            let statuses = self.wait_ready().await;
            let index = statuses.iter().map(|status| status.applied_index).min().unwrap();
            // A node is ready while it is a little behind.
            if index < newest {
                return Err(format!("a node has applied {index} of {newest} log entries"));
            }
            let mut digests = Vec::new();
            for node in self.nodes.iter().filter(|node| node.is_running()) {
                digests.push(node.digest(index).await);
            }
            // A node that was restarted or got a snapshot may not remember this index, but a later one.
            if digests.iter().any(Option::is_none) {
                return Err(format!("digests at {index}: {digests:02x?}"));
            }
            assert!(digests.windows(2).all(|pair| pair[0] == pair[1]), "digests differ at {index}: {digests:02x?}");
            Ok(index)
        };
        self.wait("an index of which all nodes know the digest", attempt).await
    }

    /// The last lines of each node's log, for the message of a failure.
    pub fn logs(&self) -> String {
        self.nodes.iter().map(Node::log_tail).collect()
    }

    /// Asserts that no node ever panicked.
    pub fn assert_no_panic(&self) {
        for node in &self.nodes {
            assert!(!node.log().contains("panicked at"), "{} panicked:\n{}", node.name, node.log_tail());
        }
    }

    /// The test's temporary directory.
    pub fn root(&self) -> &Path {
        self.root.path()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.nodes.iter().for_each(Node::kill);
    }
}

impl Node {
    /// Starts the process unless it runs.
    pub fn start(&mut self) {
        if self.is_running() {
            return;
        }
        self.start_successor();
    }

    /// Starts a process beside the running one. All other methods refer to the new process from now on.
    pub fn start_successor(&mut self) {
        self.starts += 1;
        let process = self.command().spawn().unwrap();
        let predecessor = self.process.lock().unwrap().replace(process);
        self.predecessors.lock().unwrap().extend(predecessor);
    }

    /// Exit status of each process that has got a successor; `None` while it runs.
    pub fn predecessors(&self) -> Vec<Option<ExitStatus>> {
        self.predecessors.lock().unwrap().iter_mut().map(|process| process.try_wait().unwrap()).collect()
    }

    /// The command that runs this node, and appends to its log.
    pub fn command(&self) -> Command {
        std::fs::create_dir_all(&self.data_dir).unwrap();
        let log = File::options().create(true).append(true).open(self.log_path()).unwrap();
        let mut command = match self.launcher.split_first() {
            None => Command::new(crate::binary()),
            Some((program, arguments)) => {
                // The launcher replaces itself by the node, so that its process id is the node's.
                let mut command = Command::new(program);
                command.args(arguments).arg(crate::binary());
                command
            }
        };
        command.arg("serve").args(["--node-name", &self.name]).arg("--data-dir").arg(&self.data_dir);
        for (flag, port) in [("grpc", 9090), ("http", 8080), ("internal", 8081), ("node", 9091)] {
            command.arg(format!("--{flag}-addr={}:{port}", self.bind_host.as_ref().unwrap_or(&self.host)));
        }
        if !self.peers.is_empty() {
            command.arg(format!("--peers={}", self.peers.join(",")));
        }
        command.args(&self.flags).stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        command.env_remove("PREFIXD_CONFIG").envs(self.env.iter().map(|(name, value)| (name, value)));
        command
    }

    /// Sends SIGKILL and waits until the process and its predecessors have ended.
    pub fn kill(&self) {
        let current = self.process.lock().unwrap().take();
        for mut process in self.predecessors.lock().unwrap().drain(..).chain(current) {
            process.kill().unwrap();
            process.wait().unwrap();
        }
    }

    /// Sends a signal to the process, if it runs.
    pub fn signal(&self, signal: Signal) {
        if let Some(id) = self.process_id() {
            let id = i32::try_from(id).ok().and_then(Pid::from_raw).unwrap();
            kill_process(id, signal).unwrap();
        }
    }

    /// Sends SIGSTOP and waits until every thread has stopped, which takes a moment on a busy machine.
    pub async fn pause(&self) {
        self.signal(Signal::STOP);
        let began = Instant::now();
        while !self.all_threads_stopped() {
            assert!(began.elapsed() < WAIT_LIMIT, "{} still runs after SIGSTOP", self.name);
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    fn all_threads_stopped(&self) -> bool {
        let threads = self.process_id().and_then(|id| std::fs::read_dir(format!("/proc/{id}/task")).ok());
        threads.into_iter().flatten().flatten().all(|thread| {
            let stat = std::fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
            // The state follows the name, which may contain any character.
            stat.rsplit_once(") ").is_some_and(|(_, fields)| fields.starts_with('T'))
        })
    }

    /// Sends SIGTERM and waits until the process has ended.
    pub async fn stop(&self) -> ExitStatus {
        self.signal(Signal::TERM);
        self.wait_exit().await
    }

    /// Sends SIGTERM and asserts that the process ends with success.
    pub async fn stop_cleanly(&self) {
        let status = self.stop().await;
        assert!(status.success(), "{} stopped with {status}:\n{}", self.name, self.log_tail());
    }

    /// Waits until the process ends by itself, and asserts that it fails.
    pub async fn wait_failure(&self) {
        let status = self.wait_exit().await;
        assert!(!status.success(), "{} ended with success, a failure was expected:\n{}", self.name, self.log_tail());
    }

    async fn wait_exit(&self) -> ExitStatus {
        let began = Instant::now();
        loop {
            if let Some(status) = self.exit_status() {
                return status;
            }
            assert!(began.elapsed() < WAIT_LIMIT, "{} does not end:\n{}", self.name, self.log_tail());
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// The status of a process that has ended since the last call; it counts as not running from then on.
    pub fn exit_status(&self) -> Option<ExitStatus> {
        let mut process = self.process.lock().unwrap();
        let status = process.as_mut()?.try_wait().unwrap()?;
        *process = None;
        Some(status)
    }

    /// True from a start until the end of the process was seen.
    pub fn is_running(&self) -> bool {
        self.process.lock().unwrap().is_some()
    }

    fn assert_running(&self) {
        let status = self.exit_status();
        assert!(status.is_none(), "{} ended by itself ({status:?}):\n{}", self.name, self.log_tail());
    }

    /// Id of the running process.
    pub fn process_id(&self) -> Option<u32> {
        self.process.lock().unwrap().as_ref().map(Child::id)
    }

    /// Names of the threads of the running process.
    pub fn thread_names(&self) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        for thread in std::fs::read_dir(format!("/proc/{}/task", self.process_id().unwrap())).unwrap() {
            // A thread may have ended meanwhile.
            if let Ok(name) = std::fs::read_to_string(thread.unwrap().path().join("comm")) {
                names.insert(name.trim_end().to_owned());
            }
        }
        names
    }

    /// Resident memory of the process.
    pub fn resident_bytes(&self) -> u64 {
        self.memory_bytes("VmRSS:")
    }

    /// Returns the most resident memory in bytes that the process adds during some work.
    pub async fn peak_growth(&self, work: impl Future<Output = ()>) -> u64 {
        // This value resets the peak; see proc_pid_clear_refs(5).
        std::fs::write(format!("/proc/{}/clear_refs", self.process_id().unwrap()), "5").unwrap();
        let before = self.resident_bytes();
        work.await;
        self.memory_bytes("VmHWM:").saturating_sub(before)
    }

    fn memory_bytes(&self, field: &str) -> u64 {
        let status = self.process_id().and_then(|id| std::fs::read_to_string(format!("/proc/{id}/status")).ok());
        let line = status.as_deref().and_then(|text| text.lines().find_map(|line| line.strip_prefix(field)));
        line.and_then(|line| line.trim().split(' ').next()?.parse::<u64>().ok()).unwrap_or(0) << 10
    }

    /// CPU time of the process, in steps of 10 ms.
    pub fn cpu_time(&self) -> Duration {
        let stat = self.process_id().and_then(|id| std::fs::read_to_string(format!("/proc/{id}/stat")).ok());
        // The fields after the name of the program, which ends with a bracket.
        let fields = stat.as_deref().and_then(|text| Some(text.rsplit_once(')')?.1)).unwrap_or_default();
        let ticks: u64 = fields.split_whitespace().skip(11).take(2).filter_map(|ticks| ticks.parse::<u64>().ok()).sum();
        Duration::from_millis(ticks * 10)
    }

    /// Removes the data directory of a node that doesn't run.
    pub fn delete_data(&self) {
        assert!(!self.is_running(), "{} still runs", self.name);
        std::fs::remove_dir_all(&self.data_dir).unwrap();
    }

    /// Number of starts so far.
    pub fn starts(&self) -> u32 {
        self.starts
    }

    /// Answer to the status call of the node port; `None` if the node doesn't answer.
    pub async fn status(&self) -> Option<StatusResponse> {
        ask_status(self.admin()).await
    }

    /// Digest at a log index; `None` if the node doesn't remember that index.
    pub async fn digest(&self, index: u64) -> Option<Vec<u8>> {
        let answer = self.admin().digest(DigestRequest { index: Some(index) }).await;
        answer.ok().map(|answer| answer.into_inner().digest)
    }

    /// A client of the node port.
    pub fn admin(&self) -> AdminClient<Channel> {
        let Some(config) = self.tls.clone() else { return AdminClient::new(channel(&self.host, 9091)) };
        let endpoint = Endpoint::from_shared(format!("http://{}", self.node_addr())).unwrap();
        AdminClient::new(endpoint.connect_with_connector_lazy(tls::connector(self.node_addr(), None, config)))
    }

    /// A client of the gRPC port.
    pub fn client(&self) -> InferenceCacheClient<Channel> {
        InferenceCacheClient::new(channel(&self.host, 9090))
    }

    /// Address of the node port.
    pub fn node_addr(&self) -> String {
        format!("{}:9091", self.host)
    }

    pub fn log_path(&self) -> PathBuf {
        self.data_dir.with_extension("log")
    }

    /// Everything that the node's processes have printed.
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.log_path()).unwrap_or_default()
    }

    /// Number of times that some words occur in the log.
    pub fn log_count(&self, words: &str) -> usize {
        self.log().matches(words).count()
    }

    fn log_tail(&self) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        let last = lines[lines.len().saturating_sub(40)..].join("\n");
        format!("--- {} (started {} times)\n{last}\n", self.name, self.starts)
    }
}

/// True if the node that gave this status knows itself as a voter.
pub fn is_voter(status: &StatusResponse) -> bool {
    status.members.iter().any(|member| member.node_id == status.node_id && member.voter)
}

/// Answer to the status call of the node port at a host.
pub async fn status_of(host: &str) -> Option<StatusResponse> {
    ask_status(AdminClient::new(channel(host, 9091))).await
}

async fn ask_status(mut client: AdminClient<Channel>) -> Option<StatusResponse> {
    let answer = tokio::time::timeout(STATUS_TIMEOUT, client.status(StatusRequest {})).await;
    answer.ok()?.ok().map(tonic::Response::into_inner)
}

/// A channel to a port of a host, which connects on first use.
pub fn channel(host: &str, port: u16) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{host}:{port}")).unwrap();
    endpoint.connect_timeout(Duration::from_secs(2)).connect_lazy()
}

/// Bytes as lowercase hexadecimal digits.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Copies a data directory.
pub fn copy_dir(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}
