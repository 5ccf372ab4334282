//! Runs of the binary as an operator runs it.

use crate::cluster::{Cluster, WAIT_LIMIT};

/// Output of a command that has ended.
pub struct Output {
    pub succeeded: bool,
    pub stdout: String,
    pub stderr: String,
}

impl Output {
    /// Both streams, for messages.
    pub fn text(&self) -> String {
        format!("{}{}", self.stdout, self.stderr)
    }

    /// Asserts success and parses the output as JSON.
    pub fn json(&self) -> serde_json::Value {
        assert!(self.succeeded, "{}", self.text());
        serde_json::from_str(&self.stdout).unwrap()
    }

    /// Asserts that the command failed with a message that contains each of these parts.
    pub fn assert_refused(&self, parts: &[&str]) {
        assert!(!self.succeeded, "the command succeeded: {}", self.text());
        for part in parts {
            assert!(self.stderr.contains(part), "{part:?} is not in: {}", self.text());
        }
    }
}

/// Runs `prefixd` with these arguments.
pub async fn prefixd(args: &[&str]) -> Output {
    prefixd_with(&[], args).await
}

/// Runs `prefixd` with these environment variables and arguments.
pub async fn prefixd_with(variables: &[(&str, &str)], args: &[&str]) -> Output {
    tokio::time::timeout(WAIT_LIMIT, run(variables, args)).await.expect("the command ends")
}

/// Runs a command whose duration depends on the machine. Fails if `progress` returns the same count for [`WAIT_LIMIT`].
pub async fn prefixd_while_progressing(args: &[&str], progress: impl AsyncFn() -> f64) -> Output {
    let mut command = std::pin::pin!(run(&[], args));
    loop {
        let before = progress().await;
        if let Ok(output) = tokio::time::timeout(WAIT_LIMIT, &mut command).await {
            return output;
        }
        assert!(progress().await > before, "{args:?} makes no progress");
    }
}

async fn run(variables: &[(&str, &str)], args: &[&str]) -> Output {
    let mut command = tokio::process::Command::new(crate::binary());
    command.args(args).env_remove("PREFIXD_SERVER").envs(variables.iter().copied()).kill_on_drop(true);
    let output = command.output().await.unwrap();
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
    Output { succeeded: output.status.success(), stdout: text(output.stdout), stderr: text(output.stderr) }
}

/// Runs `prefixd ctl` against one node.
pub async fn ctl(cluster: &Cluster, node: usize, args: &[&str]) -> Output {
    prefixd(&[&["ctl"], args, &["--admin", &cluster.nodes[node].node_addr()]].concat()).await
}

/// Runs `prefixd ctl` against one node and asserts success. Returns the standard output.
pub async fn ctl_ok(cluster: &Cluster, node: usize, args: &[&str]) -> String {
    let output = ctl(cluster, node, args).await;
    assert!(output.succeeded, "{args:?} on n{node}: {}\n{}", output.stderr, cluster.logs());
    output.stdout
}
