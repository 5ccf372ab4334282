//! Notifications for systemd. Without `NOTIFY_SOCKET` in the environment, they do nothing.

use sd_notify::NotifyState;
use std::time::Duration;

/// Time that a process needs to exit after `--stop-timeout` has passed.
const EXIT_MARGIN: Duration = Duration::from_secs(10);

/// Reports that this process serves, and is the main process of the unit from now on.
pub(super) fn notify_ready() {
    notify(&[NotifyState::MainPid(std::process::id()), NotifyState::Ready]);
}

/// Reports that the service stops, and asks systemd to wait for as long as that may take.
pub(super) fn notify_stopping(timeout: Duration) {
    // `NotifyState::ExtendTimeoutUsec` takes a `u32`, which overflows at 71 minutes.
    let extend = format!("EXTEND_TIMEOUT_USEC={}", timeout.saturating_add(EXIT_MARGIN).as_micros());
    notify(&[NotifyState::Stopping, NotifyState::Custom(&extend)]);
}

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "can't notify systemd");
    }
}
