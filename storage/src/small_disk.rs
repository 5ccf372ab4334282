//! A small file system that a test can fill to the last byte.

use std::path::PathBuf;
use std::process::Command;

/// Environment variable with the directory of the small file system, in the run of the test that uses it.
const DIRECTORY: &str = "PREFIXD_SMALL_DISK";

/// Runs a test, given by its full name, again in a mount namespace with a tmpfs of 16 MiB. Returns the directory in
/// that inner run, and `None` in the outer one, which is then done. This needs no root where users may create
/// namespaces.
pub(crate) fn mount(test: &str) -> Option<PathBuf> {
    if let Some(directory) = std::env::var_os(DIRECTORY) {
        return Some(directory.into());
    }
    let directory = tempfile::tempdir().unwrap();
    let output = Command::new("unshare")
        .args(["--user", "--map-root-user", "--mount", "sh", "-c"])
        .arg(format!("mount -t tmpfs -o size=16m none \"${DIRECTORY}\" && exec \"$@\""))
        .arg("sh")
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", test, "--nocapture"])
        .env(DIRECTORY, directory.path())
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
