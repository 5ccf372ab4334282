//! A node for benchmarks: `prefixd serve` as its own process.

use serde_json::Value;
use std::error::Error;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(60);

pub type BenchError = Box<dyn Error + Send + Sync>;

/// A node that is stopped on drop.
pub struct NodeProcess {
    child: Child,
    addrs: Value,
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        // An error means that it has ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl NodeProcess {
    /// Starts a node with its data in `dir`, and waits until it is ready. It logs warnings, unless a flag sets another
    /// level.
    pub fn start(dir: &Path, flags: &[String]) -> Result<Self, BenchError> {
        let is_quiet = !flags.iter().any(|flag| flag.starts_with("--log-level"));
        let addr_file = dir.join("addrs.json");
        let child = Command::new(env!("CARGO_BIN_EXE_prefixd"))
            .arg("serve")
            .args(["grpc", "http", "internal", "node"].map(|port| format!("--{port}-addr=127.0.0.1:0")))
            .arg(format!("--addr-file={}", addr_file.display()))
            .arg(format!("--data-dir={}", dir.join("data").display()))
            .args(is_quiet.then_some("--log-level=warn"))
            .args(flags)
            .stdout(Stdio::null())
            .spawn()?;
        let mut node = Self { child, addrs: Value::Null };
        let began = Instant::now();
        while !node.url("http", "/readyz").is_ok_and(|ready| ureq::get(&ready).call().is_ok()) {
            if began.elapsed() > TIMEOUT {
                return Err("the node was not ready in time".into());
            }
            std::thread::sleep(Duration::from_millis(20));
            let text = std::fs::read(&addr_file).ok();
            node.addrs = text.and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or(Value::Null);
        }
        Ok(node)
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    pub fn addr(&self, port: &str) -> Result<&str, BenchError> {
        Ok(self.addrs[port].as_str().ok_or_else(|| format!("no address for {port} in {}", self.addrs))?)
    }

    pub fn url(&self, port: &str, path: &str) -> Result<String, BenchError> {
        Ok(format!("http://{}{path}", self.addr(port)?))
    }

    /// Returns a memory figure of the process in bytes: VmRSS or VmHWM.
    pub fn memory_bytes(&self, name: &str) -> Result<u64, BenchError> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.id()))?;
        let line = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        let kib =
            line.ok_or_else(|| format!("no {name}: has the process ended?"))?.trim().trim_end_matches(" kB").trim();
        Ok(kib.parse::<u64>()? * 1_024)
    }
}
