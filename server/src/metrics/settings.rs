//! The results of reloading the settings file, for the metrics and the node's status.

use crate::finding_codes as codes;
use prefixd_proto::finding::{Finding, Severity};

/// These findings have no separate advice, because each problem says what to change.
const NO_FIX: &str = "";

/// Counts of the reloads, and how the settings file differs from the settings in use.
#[derive(Debug, Default)]
pub(crate) struct SettingsStatus {
    pub(crate) applied_reloads: u64,
    pub(crate) rejected_reloads: u64,
    /// The message that was logged when the latest content was rejected; `None` if that content was applied.
    pub(crate) rejection: Option<String>,
    /// Keys of the latest valid content that take effect at the next start.
    pub(crate) needs_restart: Vec<&'static str>,
    /// Keys of the latest valid content that have no effect, each with the reason.
    pub(crate) overridden: Vec<String>,
}

impl SettingsStatus {
    /// Returns findings for the log and the node's status. A rejection is reported alone, because the lists of keys
    /// then describe an earlier content.
    pub(crate) fn findings(&self) -> Vec<Finding> {
        if let Some(reason) = &self.rejection {
            let problem = format!("the settings file was rejected, and the previous settings stay in use: {reason}");
            return vec![Finding::new(Severity::Degraded, codes::SETTINGS_REJECTED, problem, NO_FIX)];
        }
        let mut findings = Vec::new();
        if !self.needs_restart.is_empty() {
            let problem = format!("changes in the settings file need a restart: {}", self.needs_restart.join(", "));
            findings.push(Finding::new(Severity::Degraded, codes::SETTINGS_NEED_RESTART, problem, NO_FIX));
        }
        if !self.overridden.is_empty() {
            let problem = format!("changes in the settings file have no effect: {}", self.overridden.join(", "));
            findings.push(Finding::new(Severity::Degraded, codes::SETTINGS_OVERRIDDEN, problem, NO_FIX));
        }
        findings
    }
}
