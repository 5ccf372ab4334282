//! The files that released versions wrote; see `tests/fixtures/README.md`.

use std::path::{Path, PathBuf};

/// Returns the directory of each version.
pub fn releases() -> Vec<PathBuf> {
    let mut releases = children(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../fixtures"));
    releases.retain(|path| path.is_dir());
    assert!(!releases.is_empty());
    releases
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
