//! Processes of `prefixd` other than nodes: sidecars and simulated engines.

use crate::engine::{Engine, last_lines};
use prefixd_harness::cluster::Cluster;
use rustix::process::{Pid, Signal, kill_process};
use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

/// Tenant of all engines and lookups.
pub const TENANT: &str = "tenant";

/// A process, running or not. It is killed when the value is dropped.
pub struct Process {
    /// Arguments of the next start.
    pub arguments: Vec<String>,
    name: String,
    log: PathBuf,
    /// Size of the log at the last start.
    log_start: usize,
    child: Option<Child>,
}

/// The flag with the addresses of all nodes.
pub fn server_flag(cluster: &Cluster) -> String {
    let servers: Vec<String> = cluster.nodes.iter().map(|node| format!("{}:9090", node.host)).collect();
    format!("--server={}", servers.join(","))
}

impl Process {
    /// Describes a process that writes its log into the folder of a cluster.
    pub fn new(name: String, arguments: Vec<String>, cluster: &Cluster) -> Self {
        Self { arguments, log: cluster.root().join(format!("{name}.log")), log_start: 0, name, child: None }
    }

    /// Starts a sidecar that reports an engine to a cluster.
    pub fn sidecar(engine: &Engine, cluster: &Cluster) -> Self {
        let arguments = vec![
            "sidecar".to_owned(),
            format!("--engine={}", engine.url()),
            format!("--events=tcp://127.0.0.1:{}", engine.events_port),
            format!("--replay=tcp://127.0.0.1:{}", engine.replay_port),
            server_flag(cluster),
            format!("--tenant={TENANT}"),
            format!("--replica-id={}", engine.name),
        ];
        let mut sidecar = Self::new(format!("{}-sidecar", engine.name), arguments, cluster);
        sidecar.start();
        sidecar
    }

    /// Starts the process. It must not be running.
    pub fn start(&mut self) {
        assert!(self.child.is_none(), "{} still runs", self.name);
        let log = File::options().create(true).append(true).open(&self.log).unwrap();
        self.log_start = log.metadata().unwrap().len() as usize;
        let mut command = Command::new(prefixd_harness::binary());
        command.args(&self.arguments).stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        self.child = Some(command.spawn().unwrap());
    }

    /// Sends SIGKILL and waits until the process has ended.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }

    /// Stops the process until [`Process::resume`].
    pub fn pause(&self) {
        self.signal(Signal::STOP);
    }

    /// Lets a paused process continue.
    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    fn signal(&self, signal: Signal) {
        let id = self.child.as_ref().and_then(|child| i32::try_from(child.id()).ok()).and_then(Pid::from_raw);
        kill_process(id.unwrap(), signal).unwrap();
    }

    /// True if the process has logged a text since its last start.
    pub fn has_logged(&self, text: &str) -> bool {
        String::from_utf8_lossy(&std::fs::read(&self.log).unwrap()[self.log_start..]).contains(text)
    }

    /// The last lines of the log.
    pub fn log_tail(&self) -> String {
        last_lines(&self.name, &self.log)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}
