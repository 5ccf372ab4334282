//! Tests of `prefixd dev` with shell scripts as nodes.

use super::*;
use std::io::Write;
use std::process::{Command, Stdio};

struct Cluster {
    dir: tempfile::TempDir,
    signals: mpsc::Sender<&'static str>,
    running: tokio::task::JoinHandle<ExitCode>,
}

/// Starts two nodes that run `script`. It has the node's name in $name and a shared directory in $dir.
fn start(script: &str, stop_timeout_secs: u64) -> Cluster {
    start_with_engines(script, stop_timeout_secs, 0)
}

fn start_with_engines(script: &str, stop_timeout_secs: u64, engines: u16) -> Cluster {
    let dir = tempfile::tempdir().unwrap();
    let executable = dir.path().join("node.sh");
    let text = format!("#!/bin/sh\nname=$3 dir={}\n{script}\n", dir.path().display());
    write_executable(&executable, &text);
    let args = Args {
        nodes: 2,
        engines,
        base_port: 1, // in use by no process; the scripts don't listen
        data_dir: dir.path().join("data"),
        stop_timeout: Duration::from_secs(stop_timeout_secs),
        serve_flags: Vec::new(),
    };
    let (signals, receiver) = mpsc::channel(4);
    let running = tokio::spawn(async move { run_cluster(&executable, args, receiver).await.unwrap() });
    Cluster { dir, signals, running }
}

/// Writes an executable file from another process. A file that is open for writing can't be executed, and a child that
/// another test starts at that moment would inherit the open file.
fn write_executable(path: &Path, text: &str) {
    let mut shell = Command::new("sh")
        .args(["-c", "cat > \"$0\"; chmod 755 \"$0\""])
        .arg(path)
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    shell.stdin.take().unwrap().write_all(text.as_bytes()).unwrap();
    assert!(shell.wait().unwrap().success());
}

impl Cluster {
    /// Waits until both nodes have created their file with this extension.
    async fn wait_for_files(&self, extension: &str) {
        for name in ["n0", "n1"] {
            while !self.dir.path().join(format!("{name}.{extension}")).exists() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
    }

    fn pid(&self, name: &str) -> String {
        std::fs::read_to_string(self.dir.path().join(format!("{name}.up"))).unwrap().trim().to_owned()
    }
}

fn is_alive(pid: &str) -> bool {
    Command::new("kill").args(["-0", pid]).stderr(Stdio::null()).status().unwrap().success()
}

/// Creates the file $name.up with the process id, atomically.
const UP: &str = "echo $$ > $dir/$name.tmp; mv $dir/$name.tmp $dir/$name.up";

#[tokio::test]
async fn first_signal_stops_all_nodes_gracefully() {
    let cluster = start(&format!("trap 'touch $dir/$name.down; exit 0' TERM; {UP}; while :; do sleep 0.05; done"), 60);
    cluster.wait_for_files("up").await;
    cluster.signals.send("SIGINT").await.unwrap();
    assert_eq!(cluster.running.await.unwrap(), ExitCode::SUCCESS);
    for name in ["n0", "n1"] {
        assert!(cluster.dir.path().join(format!("{name}.down")).exists(), "{name} got no SIGTERM");
    }
}

#[tokio::test]
async fn stops_engines_before_nodes() {
    let script = "trap 'echo $1 >> $dir/stopped; exit 0' TERM; touch $dir/$$.up; while :; do sleep 0.05; done";
    let cluster = start_with_engines(script, 60, 2);
    let files = || std::fs::read_dir(cluster.dir.path()).unwrap().map(|file| file.unwrap().path());
    while files().filter(|file| file.extension().is_some_and(|extension| extension == "up")).count() < 4 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    cluster.signals.send("SIGINT").await.unwrap();
    assert_eq!(cluster.running.await.unwrap(), ExitCode::SUCCESS);
    let stopped = std::fs::read_to_string(cluster.dir.path().join("stopped")).unwrap();
    let stopped: Vec<&str> = stopped.lines().collect();
    assert_eq!(stopped, ["simulated-engine", "simulated-engine", "serve", "serve"]);
}

#[tokio::test]
async fn kills_nodes_after_the_timeout_or_a_second_signal() {
    let script = format!("trap '' TERM; {UP}; while :; do sleep 0.05; done");
    let after_timeout = start(&script, 0);
    after_timeout.wait_for_files("up").await;
    let pids = [after_timeout.pid("n0"), after_timeout.pid("n1")];
    after_timeout.signals.send("SIGTERM").await.unwrap();
    assert_eq!(after_timeout.running.await.unwrap(), ExitCode::FAILURE);
    assert!(!pids.iter().any(|pid| is_alive(pid)), "{pids:?}");

    let after_signal = start(&script, 3600);
    after_signal.wait_for_files("up").await;
    after_signal.signals.send("SIGINT").await.unwrap();
    after_signal.signals.send("SIGINT").await.unwrap();
    assert_eq!(after_signal.running.await.unwrap(), ExitCode::FAILURE);
}

#[tokio::test]
async fn does_not_restart_nodes() {
    let cluster = start(&format!("{UP}; echo $$ >> $dir/$name.starts; exit 3"), 60);
    let (dir, signals) = (cluster.dir, cluster.signals);
    assert_eq!(cluster.running.await.unwrap(), ExitCode::FAILURE);
    for name in ["n0", "n1"] {
        let starts = std::fs::read_to_string(dir.path().join(format!("{name}.starts"))).unwrap();
        assert_eq!(starts.lines().count(), 1);
    }
    drop(signals);
}

#[tokio::test]
async fn rejects_a_port_in_use() {
    let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = other.local_addr().unwrap().port();
    // Makes `port` the node port of n1.
    let base_port = port.saturating_sub(13).max(1);
    let nodes = plan::nodes(2, base_port, Path::new("d"), &[]).unwrap();
    assert!(port_in_use(&nodes[1]).is_some());
    let dir = tempfile::tempdir().unwrap();
    let args = Args {
        nodes: 2,
        engines: 0,
        base_port,
        data_dir: dir.path().join("data"),
        stop_timeout: Duration::from_secs(1),
        serve_flags: Vec::new(),
    };
    let (_signals, receiver) = mpsc::channel(1);
    let error = run_cluster(Path::new("/nonexistent"), args, receiver).await.unwrap_err();
    assert!(error.is::<crate::error::UsageError>(), "{error}");
    assert!(!dir.path().join("data").exists(), "created nothing");
}

#[test]
fn rejects_data_of_more_nodes() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("n2")).unwrap();
    let args = |nodes| Args {
        nodes,
        engines: 0,
        base_port: 1, // in use by no process
        data_dir: dir.path().to_owned(),
        stop_timeout: Duration::from_secs(1),
        serve_flags: Vec::new(),
    };
    let error = prefixd_net::error_chain(&*prepare(&args(1)).unwrap_err());
    assert!(error.contains("has the data of 3 nodes; use --nodes 3"), "{error}");
    assert!(prepare(&args(3)).is_ok());
}

#[tokio::test]
async fn sets_the_parent_variable() {
    let cluster = start(&format!("echo $PREFIXD_EXIT_WITH_PARENT > $dir/$name.parent; {UP}"), 60);
    let dir = cluster.dir;
    assert_eq!(cluster.running.await.unwrap(), ExitCode::FAILURE, "the scripts end without a signal");
    let parent = std::fs::read_to_string(dir.path().join("n0.parent")).unwrap();
    assert_eq!(parent.trim(), std::process::id().to_string());
}
