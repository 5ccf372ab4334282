//! Metrics about certificates, reloaded files and tenant tokens.

use crate::config::credentials::Credentials;
use crate::metrics::family::{counters, gauge, gauges};
use crate::metrics::settings::SettingsStatus;
use prefixd_net::reload::ReloadCounts;
use prometheus_client::encoding::DescriptorEncoder;
use std::fmt;

pub(super) fn encode_tls(encoder: &mut DescriptorEncoder<'_>, credentials: &Credentials) -> fmt::Result {
    let tls = f64::from(credentials.grpc.is_some());
    gauge(encoder, "inferencecache_server_grpc_tls_enabled", "1 if the gRPC port uses TLS", tls)?;

    let expiry = credentials.ports().map(|(name, port)| ([("port", name)], port.expiry_unix_seconds() as f64));
    let help = "Earliest expiry in the certificate chain of the port grpc, internal or node, as Unix time";
    gauges(encoder, "prefixd_tls_certificate_expiry_timestamp_seconds", help, expiry)?;
    let failures = credentials.ports().map(|(name, port)| ([("port", name)], port.failed_handshakes()));
    counters(encoder, "prefixd_tls_handshake_failures", "Failed TLS handshakes", failures)
}

pub(super) fn encode_reloads(
    encoder: &mut DescriptorEncoder<'_>,
    credentials: &Credentials,
    settings: &SettingsStatus,
) -> fmt::Result {
    let mut reloads = credentials.reload_counts();
    reloads.push(ReloadCounts {
        flag: "config",
        succeeded: settings.applied_reloads,
        failed: settings.rejected_reloads,
    });
    let mut samples = Vec::new();
    for counts in &reloads {
        samples.push(([("file", counts.flag), ("result", "ok")], counts.succeeded));
        samples.push(([("file", counts.flag), ("result", "error")], counts.failed));
    }
    counters(encoder, "prefixd_file_reloads", "Reloads of settings, certificate and token files: ok or error", samples)
}

pub(super) fn encode_tenant_auth(encoder: &mut DescriptorEncoder<'_>, credentials: &Credentials) -> fmt::Result {
    let results = credentials.tenants.counts().map(|(result, n)| ([("result", result)], n));
    let help = "Token checks of calls and messages on the gRPC port: ok, unauth or forbidden";
    counters(encoder, "prefixd_tenant_auth", help, results)
}
