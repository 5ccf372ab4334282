//! Connections of the client ports, concurrent calls on the gRPC port, and what the limits rejected.

use crate::metrics::family::{counter, counters, counters_by, gauge, gauges};
use prefixd_net::tls::ConnectionLimiter;
use prometheus_client::encoding::DescriptorEncoder;
use std::fmt;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use strum::{EnumCount, IntoStaticStr, VariantArray};

/// Kind of a gRPC call, as a label.
#[derive(Copy, Clone, Debug, PartialEq, Eq, EnumCount, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "lowercase")]
pub enum CallKind {
    /// LookupRoute.
    Lookup,
    /// An ingest stream (ReportCacheState).
    #[strum(serialize = "stream")]
    IngestStream,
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
    /// Size of the large messages that are being received or sent.
    pub(crate) call_bytes: Arc<AtomicUsize>,
    call_bytes_rejected: AtomicU64,
    idle_ingest_streams: AtomicU64,
    replaced_ingest_streams: AtomicU64,
    /// Open streams of StreamCacheEvents and StreamMetrics.
    pub(crate) response_streams: Arc<AtomicUsize>,
    events_missed: AtomicU64,
    // Each limiter is set when its port is served.
    grpc: OnceLock<ConnectionLimiter>,
    public_http: OnceLock<ConnectionLimiter>,
    internal_http: OnceLock<ConnectionLimiter>,
}

impl ConnectionCounters {
    /// Exports the connections of the gRPC port. Only the first call has an effect.
    pub fn register_grpc(&self, limiter: &ConnectionLimiter) {
        self.grpc.get_or_init(|| limiter.clone());
    }

    /// Exports the connections of the HTTP ports. Only the first call has an effect.
    pub fn register_http(&self, public: &ConnectionLimiter, internal: &ConnectionLimiter) {
        self.public_http.get_or_init(|| public.clone());
        self.internal_http.get_or_init(|| internal.clone());
    }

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

    /// Counts a message that would have exceeded --max-call-bytes.
    pub fn count_rejected_message(&self) {
        self.call_bytes_rejected.fetch_add(1, Relaxed);
    }

    /// Counts an ingest stream that was ended because it was idle.
    pub fn count_idle_ingest_stream(&self) {
        self.idle_ingest_streams.fetch_add(1, Relaxed);
    }

    /// Counts an ingest stream that was ended to admit another caller.
    pub fn count_replaced_ingest_stream(&self) {
        self.replaced_ingest_streams.fetch_add(1, Relaxed);
    }

    /// Counts a notice to a reader of StreamCacheEvents that it has missed events.
    pub fn count_missed_events(&self) {
        self.events_missed.fetch_add(1, Relaxed);
    }

    pub(super) fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        self.encode_connections(encoder)?;
        self.encode_calls(encoder)?;
        self.encode_streams(encoder)
    }

    fn encode_connections(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let open = self.grpc.get().map_or(0, ConnectionLimiter::open_count);
        gauge(encoder, "prefixd_grpc_connections", "Open connections on the gRPC port", open as f64)?;
        let rejected = self.grpc.get().map_or(0, ConnectionLimiter::closed_at_limit);
        let help = "Connections rejected or replaced at --max-connections";
        counter(encoder, "prefixd_grpc_connections_turned_away", help, rejected)?;

        let ports = [("http", self.public_http.get()), ("internal", self.internal_http.get())];
        let http = || ports.into_iter().filter_map(|(port, limiter)| Some(([("port", port)], limiter?)));
        let open = http().map(|(port, limiter)| (port, limiter.open_count() as f64));
        let help = "Open connections on --http-addr (http) or --internal-addr (internal)";
        gauges(encoder, "prefixd_http_connections", help, open)?;
        let help = "Connections closed, oldest first, to admit new connections at the limit of 512";
        let closed = http().map(|(port, limiter)| (port, limiter.closed_at_limit()));
        counters(encoder, "prefixd_http_connections_displaced", help, closed)
    }

    fn encode_calls(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let running = by_kind(&self.running).map(|(kind, calls)| ([("kind", kind)], calls.load(Relaxed) as f64));
        gauges(encoder, "prefixd_grpc_calls", "Calls in flight on the gRPC port: lookup, stream or other", running)?;
        let help = "Calls rejected at the limit of concurrent calls or streams";
        counters_by(encoder, "prefixd_grpc_calls_shed", help, "kind", by_kind(&self.shed))?;
        let help = "Calls that exceeded the time limit of 30 s";
        counters_by(encoder, "prefixd_grpc_calls_late", help, "kind", by_kind(&self.timed_out))?;
        let help = "Total size of the messages above 16 KiB that are in transit";
        gauge(encoder, "prefixd_grpc_call_bytes", help, self.call_bytes.load(Relaxed) as f64)?;
        let help = "Messages rejected at --max-call-bytes";
        counter(encoder, "prefixd_grpc_call_bytes_rejected", help, self.call_bytes_rejected.load(Relaxed))
    }

    fn encode_streams(&self, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        let help = "Open StreamCacheEvents and StreamMetrics streams";
        gauge(encoder, "prefixd_event_streams", help, self.response_streams.load(Relaxed) as f64)?;
        let help = "Times that a StreamCacheEvents client missed events because it read too slowly or resumed too late";
        counter(encoder, "prefixd_event_streams_behind", help, self.events_missed.load(Relaxed))?;
        let ended = [("idle", &self.idle_ingest_streams), ("replaced", &self.replaced_ingest_streams)];
        let help = "ReportCacheState streams closed by the node: idle or replaced";
        counters_by(encoder, "prefixd_grpc_streams_ended", help, "reason", ended)
    }
}
