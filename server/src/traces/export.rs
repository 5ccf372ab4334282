//! Sends spans to an OTLP collector from a thread of its own. The SDK's queue drops spans when it is full, so a
//! collector never delays a call.

use crate::finding_codes as codes;
use crate::traces::variables::{Destination, batch_config};
use opentelemetry::trace::TracerProvider;
use opentelemetry::{Key, KeyValue};
use opentelemetry_http::hyper::HyperClient;
use opentelemetry_otlp::{Protocol, WithExportConfig, WithHttpConfig, WithTonicConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::{OTelSdkError, OTelSdkResult};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{BatchSpanProcessor, SdkTracer, SdkTracerProvider, SpanData, SpanExporter};
use parking_lot::Mutex;
use prefixd_net::http_stream::connector;
use prefixd_net::port_runtime::PortRuntime;
use prefixd_net::{ALPN_GRPC, ALPN_HTTP, error_chain};
use prefixd_proto::finding::{Finding, Severity};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tonic::transport::{Endpoint, Uri};

/// The collector counts as slow if an export takes at least this long.
const SLOW_EXPORT: Duration = Duration::from_secs(2);

// Global like the log subscriber, because the exporter outlives a node that restarts within the process.
static TRACER: OnceLock<SdkTracer> = OnceLock::new();
static STATUS: Mutex<ExportStatus> =
    Mutex::new(ExportStatus { spans: SpanCounts { exported: 0, failed: 0 }, problem: None });

/// Numbers of spans, without those that the SDK's queue has dropped.
#[derive(Copy, Clone, Debug)]
pub(crate) struct SpanCounts {
    pub(crate) exported: u64,
    pub(crate) failed: u64,
}

struct ExportStatus {
    spans: SpanCounts,
    /// Cleared by the next export that succeeds in time.
    problem: Option<Problem>,
}

/// Why spans are lost.
#[derive(Debug, thiserror::Error)]
enum Problem {
    #[error("tracing is off because of its configuration: {}", error_chain(.0.as_ref()))]
    Configuration(anyhow::Error),
    /// Keeps only the message, because the error goes back to the SDK and can't be cloned.
    #[error("could not export spans to the OTLP collector: {message}")]
    Failed { message: String },
    #[error("the OTLP collector took {} s, so spans may be dropped", took.as_secs())]
    Slow { took: Duration },
}

/// Starts the exporter if the flag or the environment asks for one. A process calls this once.
/// Returns `None` if tracing stays off. An invalid configuration isn't fatal: [`lost_spans_finding`] reports it.
pub(crate) fn start(endpoint_flag: Option<&str>, node_name: &str) -> Option<SdkTracerProvider> {
    let destination = Destination::read(endpoint_flag, |name| std::env::var(name).ok())?;
    let exporter = match Exporter::new(destination) {
        Ok(exporter) => exporter,
        Err(error) => {
            STATUS.lock().problem = Some(Problem::Configuration(error));
            return None;
        }
    };
    let processor = BatchSpanProcessor::builder(exporter).with_batch_config(batch_config()).build();
    let provider =
        SdkTracerProvider::builder().with_span_processor(processor).with_resource(resource(node_name)).build();
    opentelemetry::global::set_text_map_propagator(TraceContextPropagator::new());
    // Only a second call would find the cell set.
    _ = TRACER.set(provider.tracer("prefixd"));
    Some(provider)
}

/// The tracer, if spans are exported.
pub(crate) fn tracer() -> Option<&'static SdkTracer> {
    TRACER.get()
}

/// Returns the number of spans so far, by the result of their export.
pub(crate) fn span_counts() -> SpanCounts {
    STATUS.lock().spans
}

/// Returns a finding if the configuration is invalid, or if the last export failed or was slow.
pub(crate) fn lost_spans_finding() -> Option<Finding> {
    let problem = STATUS.lock().problem.as_ref()?.to_string();
    let fix = "check the collector, --otlp-endpoint and the OTEL_ variables";
    Some(Finding::new(Severity::Degraded, codes::TRACES_LOST, problem, fix))
}

/// The resource that the environment describes, with defaults for the attributes of the service.
fn resource(node_name: &str) -> Resource {
    let detected = Resource::builder().build();
    let mut resource = Resource::builder();
    let defaults = [
        ("service.name", "prefixd"),
        ("service.version", env!("CARGO_PKG_VERSION")),
        ("service.instance.id", node_name),
    ];
    for (key, default) in defaults {
        // The SDK substitutes `unknown_service` for a missing service name.
        let is_unset = detected.get(&Key::new(key)).is_none_or(|value| value.as_str().starts_with("unknown_service"));
        if is_unset {
            resource = resource.with_attribute(KeyValue::new(key, default.to_owned()));
        }
    }
    resource.build()
}

/// The SDK's exporter, on a runtime that serves nothing else.
#[derive(Debug)]
struct Exporter {
    otlp: Arc<opentelemetry_otlp::SpanExporter>,
    runtime: PortRuntime,
}

impl Exporter {
    fn new(destination: Destination) -> anyhow::Result<Self> {
        let Destination { url, protocol, timeout, ca, identity } = destination;
        // Parsed here because the SDK's error would quote the URL, which may have a password.
        let uri: Uri = url.parse()?;
        let runtime = PortRuntime::start("traces")?;
        let builder = opentelemetry_otlp::SpanExporter::builder();
        let otlp = if protocol == Protocol::Grpc {
            // The channel spawns its worker on the current runtime.
            let _entered = runtime.handle().enter();
            let endpoint = Endpoint::from(uri).timeout(timeout).connect_timeout(timeout);
            let channel = endpoint.connect_with_connector_lazy(connector(ca, identity, ALPN_GRPC)?);
            builder.with_tonic().with_protocol(protocol).with_channel(channel).build()?
        } else {
            let client = HyperClient::new(connector(ca, identity, ALPN_HTTP)?, timeout, None);
            builder.with_http().with_protocol(protocol).with_endpoint(url).with_http_client(client).build()?
        };
        Ok(Self { otlp: Arc::new(otlp), runtime })
    }
}

impl SpanExporter for Exporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let span_count = batch.len() as u64;
        let began = Instant::now();
        let otlp = Arc::clone(&self.otlp);
        let joined = self.runtime.handle().spawn(async move { otlp.export(batch).await }).await;
        let result = joined.unwrap_or_else(|error| Err(OTelSdkError::InternalFailure(error.to_string())));
        STATUS.lock().record(span_count, began.elapsed(), &result);
        result
    }

    fn set_resource(&mut self, resource: &Resource) {
        // The provider sets the resource before the first export, so the `Arc` has no clone yet.
        if let Some(otlp) = Arc::get_mut(&mut self.otlp) {
            otlp.set_resource(resource);
        }
    }
}

impl ExportStatus {
    /// Counts the spans of an export. Logs only when problems begin or end.
    fn record(&mut self, span_count: u64, took: Duration, result: &OTelSdkResult) {
        let had_problem = self.problem.take().is_some();
        if let Err(error) = result {
            self.spans.failed += span_count;
            self.problem = Some(Problem::Failed { message: error.to_string() });
        } else {
            self.spans.exported += span_count;
            if took >= SLOW_EXPORT {
                self.problem = Some(Problem::Slow { took });
            }
        }
        match &self.problem {
            Some(problem) if !had_problem => tracing::warn!("{problem}"),
            None if had_problem => tracing::info!("the OTLP collector receives spans again"),
            _ => {}
        }
    }
}
