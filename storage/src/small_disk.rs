//! A small file system that a test can fill to the last byte.

use std::path::PathBuf;
use std::process::Command;

/// Environment variable that passes the mount point to the child process.
const MOUNT_POINT_VARIABLE: &str = "PREFIXD_SMALL_DISK";

/// Reruns the test with the full name `test` in a child process, which has a tmpfs of 16 MiB in its own namespace.
///
/// In the child, returns the mount point. In the parent, asserts that the child passed and returns `None`, upon which
/// the test must return. Requires permission to create user namespaces, but not root.
pub(crate) fn mount(test: &str) -> Option<PathBuf> {
    if let Some(directory) = std::env::var_os(MOUNT_POINT_VARIABLE) {
        return Some(directory.into());
    }
    let directory = tempfile::tempdir().unwrap();
    let output = Command::new("unshare")
        .args(["--user", "--map-root-user", "--mount", "sh", "-c"])
        .arg(format!("mount -t tmpfs -o size=16m none \"${MOUNT_POINT_VARIABLE}\" && exec \"$@\""))
        .arg("sh")
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", test, "--include-ignored", "--nocapture"])
        .env(MOUNT_POINT_VARIABLE, directory.path())
        .output();
    let text = match output {
        Ok(output) => [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).into_owned()).concat(),
        Err(error) => format!("unshare: {error}"),
    };
    println!("{text}");
    assert!(text.contains("running "), "{test} needs permission to mount a tmpfs in a user namespace");
    assert!(text.contains("1 passed"), "{test} failed on a small file system");
    None
}
