//! The files that released versions wrote; see `tests/fixtures/README.md`.

use std::path::{Path, PathBuf};

const EARLIER: &str = "earlier";

/// Returns the directory of each version.
pub fn releases() -> Vec<PathBuf> {
    let mut releases = children(&fixtures());
    releases.retain(|path| path.is_dir() && !path.ends_with(EARLIER));
    assert!(!releases.is_empty());
    releases
}

/// Returns the directory of an earlier format, which has only stored data and no messages.
pub fn earlier_format(name: &str) -> PathBuf {
    fixtures().join(EARLIER).join(name)
}

/// Returns all directories that have a data directory and a backup.
pub fn stored_formats() -> Vec<PathBuf> {
    [children(&fixtures().join(EARLIER)), releases()].concat()
}

fn fixtures() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../fixtures")
}

/// Copies the data directory of a fixture to `target`.
pub fn copy_data_dir(fixture: &Path, target: &Path) {
    let status = std::process::Command::new("cp").arg("-RT").arg(fixture.join("data")).arg(target).status();
    assert!(status.unwrap().success());
}

/// Returns the content of `examples/NAME` of each version that has this file. With `PREFIXD_WRITE_EXAMPLES=1`, first
/// records `current` as the example of this version, unless it has one.
pub fn examples(name: &str, current: &[u8]) -> Vec<Vec<u8>> {
    let is_recording = std::env::var_os("PREFIXD_WRITE_EXAMPLES").is_some();
    let mut examples = Vec::new();
    for release in releases() {
        let directory = release.join("examples");
        let path = directory.join(name);
        if is_recording && release.ends_with(env!("CARGO_PKG_VERSION")) && !path.exists() {
            std::fs::create_dir_all(directory).unwrap();
            std::fs::write(&path, current).unwrap();
        }
        if path.exists() {
            examples.push(std::fs::read(path).unwrap());
        }
    }
    assert!(!examples.is_empty(), "no version has the example {name}");
    examples
}

/// Returns the paths in a directory.
pub fn children(directory: &Path) -> Vec<PathBuf> {
    directory.read_dir().unwrap().map(|entry| entry.unwrap().path()).collect()
}

/// Returns the encoded live state updates of a version.
pub fn live_state_frames(release: &Path) -> Vec<Vec<u8>> {
    let bytes = std::fs::read(release.join("live-state.bin")).unwrap();
    let mut unread = bytes.as_slice();
    let mut frames = Vec::new();
    while let Some((length, body)) = unread.split_first_chunk() {
        let (frame, rest) = body.split_at(u32::from_be_bytes(*length) as usize);
        frames.push(frame.to_vec());
        unread = rest;
    }
    frames
}
