//! Logs and traces. Logs go to standard error through a queue; traces are sent only if an OTLP endpoint is configured.

use crate::config::LogFormat;
use crate::traces::export;
use anyhow::Context;
use opentelemetry_sdk::trace::{SdkTracer, SdkTracerProvider};
use prefixd_net::log_writer::STDERR;
use prefixd_net::{audit, escape};
use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::IsTerminal;
use std::panic::PanicHookInfo;
use std::sync::OnceLock;
use std::time::{Duration, Instant};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer, Registry, reload};

/// Libraries whose logs are off by default, because prefixd logs their relevant events itself.
const SILENCED_LIBRARIES: [&str; 4] = ["kube_client", "kube_runtime", "openraft", "zeromq"];

/// The handle through which a reload replaces the log filter of the process.
static LOG_FILTER: OnceLock<reload::Handle<EnvFilter, Registry>> = OnceLock::new();

/// Owns the trace exporter, if tracing is on.
#[derive(Debug)]
pub struct Telemetry {
    traces: Option<SdkTracerProvider>,
}

/// Sets up the log and the panic hook of a process. `directives` is the value of `--log-level`, an [`EnvFilter`].
///
/// # Errors
/// `directives` is an invalid filter, or the process has already set up its log.
pub fn start_logging(format: LogFormat, directives: &str) -> anyhow::Result<()> {
    install(format, directives, None)
}

/// Installs the global subscriber and the panic hook. With a `tracer`, the subscriber also exports spans.
fn install(format: LogFormat, directives: &str, tracer: Option<&SdkTracer>) -> anyhow::Result<()> {
    let (filter, handle) = reload::Layer::new(log_filter(directives)?);
    let logs = tracing_subscriber::fmt::layer().with_writer(|| &*STDERR);
    let has_colors = std::io::stderr().is_terminal();
    let logs = match format {
        LogFormat::Json => logs.json().with_filter(filter).boxed(),
        LogFormat::Text => logs.fmt_fields(EscapedFields).with_ansi(has_colors).with_filter(filter).boxed(),
    };
    let spans = tracer.map(|tracer| {
        let targets = Targets::new().with_target("prefixd", tracing::Level::DEBUG);
        tracing_opentelemetry::layer().with_tracer(tracer.clone()).with_filter(targets)
    });
    let subscriber = tracing_subscriber::registry().with(logs).with(spans);
    subscriber.try_init().context("logging is already set up")?;
    // `try_init` succeeds only once, so the cell is empty.
    _ = LOG_FILTER.set(handle);
    std::panic::set_hook(Box::new(log_panic));
    Ok(())
}

impl Telemetry {
    /// Sets up the log of a node, and traces if `otlp_endpoint` or the `OTEL_*` variables name a collector.
    ///
    /// # Errors
    /// `directives` is an invalid filter, or the process has already set up its log.
    pub fn start(
        format: LogFormat,
        directives: &str,
        otlp_endpoint: Option<&str>,
        node_name: &str,
    ) -> anyhow::Result<Self> {
        // The subscriber needs the exporter's tracer, so a failure to start the exporter can only be logged afterwards.
        let traces = export::start(otlp_endpoint, node_name);
        install(format, directives, export::tracer())?;
        if let Some(finding) = export::lost_spans_finding() {
            tracing::warn!("{finding}");
        }
        Ok(Self { traces })
    }

    /// Sends the remaining spans. Blocks for a limited time.
    pub fn stop(self) {
        if let Some(provider) = self.traces
            && let Err(error) = provider.shutdown()
        {
            tracing::warn!(%error, "could not send the remaining spans");
        }
    }
}

/// Formats the message and the fields of an event as one line, so that a name from a caller can't forge log lines.
struct EscapedFields;

impl<'w> FormatFields<'w> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'w>, fields: R) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&escape::one_line(&text))
    }
}

/// Replaces the filter of the log, if this process has set up logging.
pub(super) fn set_log_filter(filter: EnvFilter) {
    if let Some(handle) = LOG_FILTER.get()
        && let Err(error) = handle.reload(filter)
    {
        tracing::error!(%error, "could not change the log level");
    }
}

/// Writes the message of a panic through the queue of the log. The default hook blocks while standard error is full.
fn log_panic(panic: &PanicHookInfo<'_>) {
    const FLUSH_TIMEOUT: Duration = Duration::from_millis(100);
    let thread = std::thread::current();
    STDERR.send(format!("thread '{}' {panic}\n", thread.name().unwrap_or_default()));
    let backtrace = Backtrace::capture();
    if backtrace.status() == BacktraceStatus::Captured {
        STDERR.send(backtrace.to_string());
    }
    // The process may end next.
    STDERR.flush_until(Instant::now() + FLUSH_TIMEOUT);
}

/// Parses the log filter. Turns [`SILENCED_LIBRARIES`] off and the audit log on, each unless a directive has exactly
/// that target.
pub(super) fn log_filter(directives: &str) -> anyhow::Result<EnvFilter> {
    let mut filter = EnvFilter::try_new(directives).context("--log-level")?;
    let has_target =
        |target: &str| directives.split(',').any(|directive| directive.trim().split('=').next() == Some(target));
    for library in SILENCED_LIBRARIES {
        if !has_target(library) {
            filter = filter.add_directive(format!("{library}=off").parse()?);
        }
    }
    if !has_target(audit::TARGET) {
        filter = filter.add_directive(format!("{}=info", audit::TARGET).parse()?);
    }
    Ok(filter)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directive_for_a_module_does_not_enable_its_library() {
        for (directives, is_silenced) in
            [("info,openraft::replication=debug", true), ("info,openraft=debug", false), ("openraft", false)]
        {
            let filter = log_filter(directives).unwrap().to_string();
            assert_eq!(filter.contains("openraft=off"), is_silenced, "{filter}");
        }
    }
}
