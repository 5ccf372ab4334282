//! The limits and the temporary file, or *spool*, that downloads and uploads of a backup have in common.

use crate::context::Context;
use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;

/// The download or upload of a backup fails if it makes no progress for this long.
pub(super) const MAX_STALL: Duration = Duration::from_secs(60);
/// Disk space that a spool must leave free, in addition to the node's reserve.
const SPARE_BYTES: u64 = 64 << 20;

/// Total disk space that the temporary file of a backup or a restore must leave free.
pub(super) fn headroom_bytes(context: &Context) -> u64 {
    context.disk_space.reserve_bytes().saturating_add(SPARE_BYTES)
}

/// Creates a file that is removed when it is closed or the process dies. Overwrites a file that a crash has left
/// at `path`.
pub(super) fn unlinked_file(path: &Path) -> io::Result<File> {
    let file = File::options().read(true).write(true).create(true).truncate(true).open(path)?;
    std::fs::remove_file(path)?;
    Ok(file)
}
