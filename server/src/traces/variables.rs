//! The `OTEL_*` variables that the library leaves to the program. It reads the sampler, the resource, the headers, the
//! compression and the limits itself.
//!
//! Source: <https://opentelemetry.io/docs/specs/otel/protocol/exporter/>.

use opentelemetry_otlp::{OTEL_EXPORTER_OTLP_TIMEOUT_DEFAULT, Protocol};
use opentelemetry_sdk::trace::{BatchConfig, BatchConfigBuilder};
use prefixd_net::FlagFile;
use std::time::Duration;

const TRACES_PATH: &str = "/v1/traces";
const MAX_QUEUED_SPANS: u64 = 65_536;
const MIN_BATCH_DELAY: Duration = Duration::from_millis(10);

/// Where spans are sent.
#[derive(Debug)]
pub(super) struct Destination {
    /// The URL, for HTTP with its whole path.
    pub(super) url: String,
    pub(super) protocol: Protocol,
    pub(super) timeout: Duration,
    pub(super) ca: Option<FlagFile>,
    /// The files of the client's certificate and key.
    pub(super) identity: Option<(FlagFile, FlagFile)>,
}

impl Destination {
    /// Combines `--otlp-endpoint` with the environment. Returns `None` if tracing is off.
    pub(super) fn read(flag: Option<&str>, environment: impl Fn(&str) -> Option<String>) -> Option<Self> {
        let variable = |name: &str| environment(name).filter(|value| !value.is_empty());
        // A variable for traces overrides the one for all signals.
        let option = |name: &str| variable(&name.replace("OTLP_", "OTLP_TRACES_")).or_else(|| variable(name));
        let is_true = |name| option(name).is_some_and(|value| value.eq_ignore_ascii_case("true"));
        let file = |name| option(name).map(|path| FlagFile { flag: name, path: path.into() });

        let exporters = variable("OTEL_TRACES_EXPORTER").unwrap_or_default().to_lowercase();
        if is_true("OTEL_SDK_DISABLED") || !(exporters.is_empty() || exporters.contains("otlp")) {
            return None;
        }
        let endpoint = flag.map(str::to_owned).or_else(|| option("OTEL_EXPORTER_OTLP_ENDPOINT"));
        let is_http = match option("OTEL_EXPORTER_OTLP_PROTOCOL") {
            Some(protocol) => protocol.to_lowercase().starts_with("http"),
            None => endpoint.as_deref().is_some_and(suggests_http),
        };
        let mut url = match endpoint {
            Some(url) if url.contains("://") => url,
            Some(address) if is_true("OTEL_EXPORTER_OTLP_INSECURE") => format!("http://{address}"),
            Some(address) => format!("https://{address}"),
            None if exporters.contains("otlp") => format!("http://localhost:{}", if is_http { 4318 } else { 4317 }),
            None => return None,
        };
        let has_whole_path = flag.is_none() && variable("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT").is_some();
        if is_http && !has_whole_path && !url.ends_with(TRACES_PATH) {
            url = format!("{}{TRACES_PATH}", url.trim_end_matches('/'));
        }
        let timeout_ms = option("OTEL_EXPORTER_OTLP_TIMEOUT").and_then(|text| text.parse().ok()).filter(|ms| *ms > 0);
        Some(Self {
            url,
            protocol: if is_http { Protocol::HttpBinary } else { Protocol::Grpc },
            timeout: timeout_ms.map_or(OTEL_EXPORTER_OTLP_TIMEOUT_DEFAULT, Duration::from_millis),
            ca: file("OTEL_EXPORTER_OTLP_CERTIFICATE"),
            identity: file("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE").zip(file("OTEL_EXPORTER_OTLP_CLIENT_KEY")),
        })
    }
}

/// The library's settings for batches, without the values at which it would spin, drop every span, or exhaust the memory.
pub(super) fn batch_config() -> BatchConfig {
    let number = |name| std::env::var(name).ok()?.parse::<u64>().ok();
    let mut config = BatchConfigBuilder::default();
    if let Some(spans) = number("OTEL_BSP_MAX_QUEUE_SIZE") {
        config = config.with_max_queue_size(spans.clamp(1, MAX_QUEUED_SPANS) as usize);
    }
    if number("OTEL_BSP_MAX_QUEUE_SIZE") == Some(0) || number("OTEL_BSP_MAX_EXPORT_BATCH_SIZE") == Some(0) {
        config = config.with_max_export_batch_size(1);
    }
    if let Some(ms) = number("OTEL_BSP_SCHEDULE_DELAY") {
        config = config.with_scheduled_delay(Duration::from_millis(ms).max(MIN_BATCH_DELAY));
    }
    config.build()
}

/// True for a URL with the standard port of OTLP over HTTP, or with a path, which gRPC can't have.
fn suggests_http(url: &str) -> bool {
    let after_scheme = url.split_once("://").map_or(url, |(_, rest)| rest).trim_end_matches('/');
    after_scheme.ends_with(":4318") || after_scheme.contains('/')
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `variables` are assignments without the prefixes `OTEL_` and `EXPORTER_OTLP_`.
    fn read(flag: Option<&str>, variables: &str) -> String {
        let environment = |name: &str| {
            let name = name.trim_start_matches("OTEL_").trim_start_matches("EXPORTER_OTLP_");
            variables.split(' ').find_map(|pair| Some(pair.strip_prefix(name)?.strip_prefix('=')?.to_owned()))
        };
        Destination::read(flag, environment).map_or("off".into(), |to| format!("{:?} {}", to.protocol, to.url))
    }

    #[test]
    fn the_variables_choose_the_url_and_the_protocol() {
        for (variables, expected) in [
            ("ENDPOINT=", "off"),
            ("ENDPOINT=http://c SDK_DISABLED=TRUE", "off"),
            ("ENDPOINT=http://c TRACES_EXPORTER=none", "off"),
            ("ENDPOINT=http://c TRACES_EXPORTER=console", "off"),
            ("TRACES_EXPORTER=otlp", "Grpc http://localhost:4317"),
            ("ENDPOINT=c:4317", "Grpc https://c:4317"),
            ("ENDPOINT=c:4317 INSECURE=true", "Grpc http://c:4317"),
            ("ENDPOINT=http://c:4318/", "HttpBinary http://c:4318/v1/traces"),
            ("ENDPOINT=https://c/otlp", "HttpBinary https://c/otlp/v1/traces"),
            ("ENDPOINT=http://c TRACES_ENDPOINT=http://d PROTOCOL=http/protobuf", "HttpBinary http://d"),
        ] {
            assert_eq!(read(None, variables), expected, "{variables}");
        }
        assert_eq!(read(Some("http://flag"), "TRACES_ENDPOINT=http://c"), "Grpc http://flag");
    }
}
