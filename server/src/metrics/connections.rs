//! Connections of the client ports, concurrent calls on the gRPC port, and what the limits rejected.

use crate::metrics::family::{counter, counters, counters_by, gauge, gauges};
use prefixd_net::tls::ConnectionLimiter;
use prometheus_client::encoding::DescriptorEncoder;
use std::fmt;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use strum::{EnumCount, IntoStaticStr, VariantArray};

/// Kind of a gRPC call, as a label.
#[derive(Copy, Clone, Debug, PartialEq, Eq, EnumCount, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "lowercase")]
pub enum CallKind {
    /// LookupRoute.
    Lookup,
    /// An ingest stream (ReportCacheState).
    Stream,
    /// Everything else.
    Other,
}

/// One counter for each [`CallKind`].
type ByKind = [AtomicU64; CallKind::COUNT];

/// Pairs each counter with the value of its `kind` label.
fn by_kind(counters: &ByKind) -> impl Iterator<Item = (&'static str, &AtomicU64)> {
    CallKind::VARIANTS.iter().map(|&kind| (kind.into(), &counters[kind as usize]))
}

/// Counters of connections and calls.
#[derive(Debug, Default)]
pub struct ConnectionCounters {
    running: ByKind,
    shed: ByKind,
    timed_out: ByKind,
    /// Bytes of large messages that are being received or sent.
    pub call_bytes: AtomicU64,
    /// Times that a message would have exceeded --max-call-bytes.
    pub call_bytes_rejected: AtomicU64,
    /// Ingest streams that were ended because they were idle.
    pub streams_idle: AtomicU64,
    /// Ingest streams that were ended to admit another caller.
    pub streams_replaced: AtomicU64,
    /// Open streams of StreamCacheEvents and StreamMetrics.
    pub event_streams: AtomicU64,
    /// Times that a reader of StreamCacheEvents was told that it missed events.
    pub events_missed: AtomicU64,
    /// Connection limit of the gRPC port, set when the port is served.
    pub grpc: OnceLock<ConnectionLimiter>,
    /// Connection limits of the HTTP ports with the values of their `port` label.
    pub http: OnceLock<[(&'static str, ConnectionLimiter); 2]>,
}

impl ConnectionCounters {
    /// Counts a call as running.
    pub fn begin_call(&self, kind: CallKind) {
        self.running[kind as usize].fetch_add(1, Relaxed);
    }

    /// Counts a call that was rejected because too many were running.
    pub fn count_shed(&self, kind: CallKind) {
        self.shed[kind as usize].fetch_add(1, Relaxed);
    }

    /// Counts a running call as ended.
    pub fn end_call(&self, kind: CallKind) {
        self.running[kind as usize].fetch_sub(1, Relaxed);
    }

    /// Counts a call that exceeded the timeout of calls.
    pub fn count_timeout(&self, kind: CallKind) {
        self.timed_out[kind as usize].fetch_add(1, Relaxed);
    }

    pub(super) fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        self.encode_connections(encoder)?;
        self.encode_calls(encoder)?;
        self.encode_streams(encoder)
    }

    fn encode_connections(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let open = self.grpc.get().map_or(0, ConnectionLimiter::open_count);
        gauge(encoder, "prefixd_grpc_connections", "Open connections on the gRPC port", open as f64)?;
        let rejected = self.grpc.get().map_or(0, ConnectionLimiter::closed_count);
        let help = "Connections rejected at --max-connections";
        counter(encoder, "prefixd_grpc_connections_turned_away", help, rejected)?;

        let http = || self.http.get().into_iter().flatten().map(|(port, limiter)| ([("port", *port)], limiter));
        let open = http().map(|(port, limiter)| (port, limiter.open_count() as f64));
        gauges(encoder, "prefixd_http_connections", "Open connections on an HTTP port", open)?;
        let help = "Connections closed in favor of new ones at the connection limit of an HTTP port";
        let closed = http().map(|(port, limiter)| (port, limiter.closed_count()));
        counters(encoder, "prefixd_http_connections_displaced", help, closed)
    }

    fn encode_calls(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let running = by_kind(&self.running).map(|(kind, calls)| ([("kind", kind)], calls.load(Relaxed) as f64));
        gauges(encoder, "prefixd_grpc_calls", "Running calls on the gRPC port", running)?;
        let help = "Calls rejected because too many were running";
        counters_by(encoder, "prefixd_grpc_calls_shed", help, "kind", by_kind(&self.shed))?;
        let help = "Calls that exceeded the server's timeout";
        counters_by(encoder, "prefixd_grpc_calls_late", help, "kind", by_kind(&self.timed_out))?;
        let help = "Bytes of large messages that are being received or sent";
        gauge(encoder, "prefixd_grpc_call_bytes", help, self.call_bytes.load(Relaxed) as f64)?;
        let help = "Messages rejected at the memory limit of the gRPC port";
        counter(encoder, "prefixd_grpc_call_bytes_rejected", help, self.call_bytes_rejected.load(Relaxed))
    }

    fn encode_streams(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let help = "Open streams of StreamCacheEvents and StreamMetrics";
        gauge(encoder, "prefixd_event_streams", help, self.event_streams.load(Relaxed) as f64)?;
        let help = "Times that a reader of StreamCacheEvents was too slow or came too late, and missed events";
        counter(encoder, "prefixd_event_streams_behind", help, self.events_missed.load(Relaxed))?;
        let ended = [("idle", &self.streams_idle), ("replaced", &self.streams_replaced)];
        counters_by(encoder, "prefixd_grpc_streams_ended", "Ingest streams that the node ended", "reason", ended)
    }
}
