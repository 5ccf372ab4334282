//! The results of reloading the settings file, for the metrics and the node's status.

use crate::finding_codes as codes;
use prefixd_proto::finding::{Finding, Severity};

/// How the settings file differs from the settings in use.
#[derive(Debug, Default)]
pub(crate) struct SettingsStatus {
    /// Number of successful reloads.
    pub(crate) reloads: u64,
    /// Number of rejected reloads.
    pub(crate) failures: u64,
    /// Why the latest content was rejected.
    pub(crate) error: Option<String>,
    /// Keys of the latest valid content that take effect at the next start.
    pub(crate) needs_restart: Vec<&'static str>,
    /// Keys of the latest valid content that have no effect, each with the reason.
    pub(crate) overridden: Vec<String>,
}

impl SettingsStatus {
    /// Findings for the log and the node's status.
    pub(crate) fn findings(&self) -> Vec<Finding> {
        if let Some(error) = &self.error {
            let problem = format!("the settings file was rejected, and the previous settings stay in use: {error}");
            return vec![Finding::new(Severity::Degraded, codes::SETTINGS_REJECTED, problem, "")];
        }
        let mut findings = Vec::new();
        if !self.needs_restart.is_empty() {
            let problem = format!("changes in the settings file need a restart: {}", self.needs_restart.join(", "));
            findings.push(Finding::new(Severity::Degraded, codes::SETTINGS_NEED_RESTART, problem, ""));
        }
        if !self.overridden.is_empty() {
            let problem = format!("changes in the settings file have no effect: {}", self.overridden.join(", "));
            findings.push(Finding::new(Severity::Degraded, codes::SETTINGS_OVERRIDDEN, problem, ""));
        }
        findings
    }
}
