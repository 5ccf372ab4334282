//! Tells the operator about problems with a node's [`Credentials`], through findings and warnings in the log.

use crate::advice::findings::NO_FIX;
use crate::config::credentials::Credentials;
use crate::config::{Config, Settings};
use crate::finding_codes as codes;
use crate::time_format::duration;
use prefixd_net::certificates::PortCertificates;
use prefixd_net::reload::Reload;
use prefixd_proto::finding::{Finding, Severity};

impl Credentials {
    /// Findings about expiring certificates, failing TLS handshakes and invalid files.
    pub(crate) fn findings(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        // Clients see only the certificate of the gRPC port, so only its expiry fails their calls.
        findings.extend(self.grpc.as_ref().and_then(|port| expiry_finding(port, Severity::Failing)));
        for port in self.internal.iter().chain(&self.node) {
            findings.extend(expiry_finding(port, Severity::Degraded));
        }
        findings.extend(self.grpc.as_ref().and_then(handshake_finding));
        for error in self.reloadables().filter_map(|value| value.error()) {
            let problem = format!("{error}; the previous content stays in use");
            findings.push(Finding::new(Severity::Degraded, codes::FILE_REJECTED, problem, NO_FIX));
        }
        findings
    }

    /// Logs a warning for each port that other machines can use without authentication or encryption, and for each
    /// token file without tokens.
    pub fn log_warnings(&self, config: &Config) {
        for value in self.reloadables() {
            value.warn_if_empty();
        }
        let settings = &config.settings;
        let is_exposed = |addr: std::net::SocketAddr| !addr.ip().is_loopback();
        let Settings { grpc_addr, internal_addr, node_addr, .. } = *settings;
        if is_exposed(grpc_addr) && self.grpc.is_none() && settings.tenant_token_file.is_some() {
            tracing::warn!(addr = %grpc_addr, "--grpc-addr has no TLS: tenants' tokens are sent unencrypted");
        }
        if is_exposed(grpc_addr) && !settings.authenticates_grpc_callers() {
            tracing::warn!(
                addr = %grpc_addr,
                "--grpc-addr has no authentication: anyone who can connect can read and change all entries"
            );
        }
        if is_exposed(internal_addr) && !self.http_tokens.is_configured() {
            tracing::warn!(
                addr = %internal_addr,
                "--internal-addr needs no token: anyone who can connect can set policies"
            );
        }
        if is_exposed(internal_addr) && self.internal.is_none() && self.http_tokens.is_configured() {
            tracing::warn!(
                addr = %internal_addr,
                "--internal-addr has no TLS: the controller's tokens are sent unencrypted"
            );
        }
        if is_exposed(node_addr) && self.node.is_none() {
            tracing::warn!(addr = %node_addr, "--node-addr has no TLS: anyone who can connect can change all data");
        }
    }
}

/// Returns a finding if the certificate of a port has expired, or its renewal is overdue.
fn expiry_finding(port: &PortCertificates, severity_if_expired: Severity) -> Option<Finding> {
    let seconds_left = port.seconds_left_if_renewal_overdue()?;
    // The certificate is the first of a port's files.
    let flag = port.configs.files().first()?.flag;
    let fix = "replace the file";
    if seconds_left <= 0 {
        let problem = format!("the certificate in --{flag} has expired");
        return Some(Finding::new(severity_if_expired, codes::CERTIFICATE_EXPIRED, problem, fix));
    }
    let remaining_us = seconds_left.unsigned_abs() * 1_000_000;
    let problem = format!("the certificate in --{flag} expires in {}", duration(remaining_us));
    Some(Finding::new(Severity::Degraded, codes::CERTIFICATE_EXPIRING, problem, fix))
}

fn handshake_finding(grpc: &PortCertificates) -> Option<Finding> {
    let failures = grpc.failing_handshakes()?;
    // Any client can fail a handshake, so failures are severe only if the certificate has never worked.
    let severity = if failures.has_certificate_worked { Severity::Degraded } else { Severity::Failing };
    let problem = format!("{} of the last {} TLS handshakes failed", failures.failed, failures.total);
    let fix = "check that clients trust the certificate in --tls-cert-file, and that it has the name that they use";
    Some(Finding::new(severity, codes::HANDSHAKES_FAILING, problem, fix))
}
