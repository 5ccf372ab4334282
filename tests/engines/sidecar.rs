//! Sidecar processes, each beside one engine.

use crate::engine::{Engine, last_lines};
use prefixd_harness::cluster::Cluster;
use rustix::process::{Pid, Signal, kill_process};
use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

/// Tenant of all engines and lookups.
pub const TENANT: &str = "tenant";

/// The sidecar of an engine, running or not. It is killed when the value is dropped.
pub struct Sidecar {
    name: String,
    arguments: Vec<String>,
    log: PathBuf,
    process: Option<Child>,
}

impl Sidecar {
    /// Starts a sidecar that reports an engine to a cluster.
    pub fn start(engine: &Engine, cluster: &Cluster) -> Self {
        let servers: Vec<String> = cluster.nodes.iter().map(|node| format!("{}:9090", node.host)).collect();
        let mut sidecar = Self {
            name: format!("sidecar of {}", engine.name),
            arguments: vec![
                format!("--engine={}", engine.url()),
                format!("--events=tcp://127.0.0.1:{}", engine.events_port),
                format!("--replay=tcp://127.0.0.1:{}", engine.replay_port),
                format!("--server={}", servers.join(",")),
                format!("--tenant={TENANT}"),
                format!("--replica={}", engine.name),
            ],
            log: cluster.root().join(format!("{}-sidecar.log", engine.name)),
            process: None,
        };
        sidecar.restart();
        sidecar
    }

    /// Starts the process again. It must have been killed.
    pub fn restart(&mut self) {
        assert!(self.process.is_none(), "the {} still runs", self.name);
        let log = File::options().create(true).append(true).open(&self.log).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_prefixd"));
        command.arg("sidecar").args(&self.arguments).stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        self.process = Some(command.spawn().unwrap());
    }

    /// Sends SIGKILL and waits until the process has ended.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill().unwrap();
            process.wait().unwrap();
        }
    }

    /// Stops the process until [`Sidecar::resume`].
    pub fn pause(&self) {
        self.signal(Signal::STOP);
    }

    /// Lets a paused process continue.
    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    fn signal(&self, signal: Signal) {
        let id = self.process.as_ref().and_then(|process| i32::try_from(process.id()).ok()).and_then(Pid::from_raw);
        kill_process(id.unwrap(), signal).unwrap();
    }

    /// The last lines of the log.
    pub fn log_tail(&self) -> String {
        last_lines(&self.name, &self.log)
    }
}

impl Drop for Sidecar {
    fn drop(&mut self) {
        self.kill();
    }
}
