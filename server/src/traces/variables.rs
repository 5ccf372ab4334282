//! The `OTEL_*` variables that the OpenTelemetry SDK leaves to the program. The SDK reads the sampler, the resource,
//! the headers, the compression and the limits itself.
//!
//! Source: <https://opentelemetry.io/docs/specs/otel/protocol/exporter/>.

use opentelemetry_otlp::{OTEL_EXPORTER_OTLP_TIMEOUT_DEFAULT, Protocol};
use opentelemetry_sdk::trace::{BatchConfig, BatchConfigBuilder};
use prefixd_net::{FlagFile, IdentityFiles};
use std::time::Duration;

const DEFAULT_GRPC_PORT: u16 = 4317;
const DEFAULT_HTTP_PORT: u16 = 4318;
const TRACES_PATH: &str = "/v1/traces";
/// Upper bound of the queue, which the SDK allocates up front.
const MAX_QUEUED_SPANS: u64 = 65_536;
/// Lower bound of the delay between exports. Without a delay, the SDK's thread would spin.
const MIN_BATCH_DELAY: Duration = Duration::from_millis(10);

/// Where spans are sent.
#[derive(Debug)]
pub(super) struct Destination {
    /// The URL of the collector. For HTTP, it includes the path.
    pub(super) url: String,
    pub(super) protocol: Protocol,
    pub(super) timeout: Duration,
    pub(super) ca: Option<FlagFile>,
    /// The files of the client's certificate and key. One without the other is ignored.
    pub(super) identity: Option<IdentityFiles>,
}

impl Destination {
    /// Combines `--otlp-endpoint` with the environment. Returns `None` if tracing is off.
    pub(super) fn read(endpoint_flag: Option<&str>, environment: impl Fn(&str) -> Option<String>) -> Option<Self> {
        let variables = Variables(&environment);
        if variables.is_true("OTEL_SDK_DISABLED") {
            return None;
        }
        let endpoint =
            endpoint_flag.map(str::to_owned).or_else(|| variables.get_for_traces("OTEL_EXPORTER_OTLP_ENDPOINT"));
        let is_enabled = match variables.get("OTEL_TRACES_EXPORTER") {
            Some(exporters) => exporters.to_lowercase().contains("otlp"),
            None => endpoint.is_some(),
        };
        if !is_enabled {
            return None;
        }

        // Only protobuf is sent over HTTP, even for `http/json`.
        let is_http = match variables.get_for_traces("OTEL_EXPORTER_OTLP_PROTOCOL") {
            Some(protocol) => protocol.to_lowercase().starts_with("http"),
            None => endpoint.as_deref().is_some_and(suggests_http),
        };
        let url = match endpoint {
            Some(url) if url.contains("://") => url,
            Some(address) if variables.is_true("OTEL_EXPORTER_OTLP_INSECURE") => format!("http://{address}"),
            Some(address) => format!("https://{address}"),
            None if is_http => format!("http://localhost:{DEFAULT_HTTP_PORT}"),
            None => format!("http://localhost:{DEFAULT_GRPC_PORT}"),
        };
        // Only `OTEL_EXPORTER_OTLP_TRACES_ENDPOINT` holds a complete URL. Any other endpoint needs the path appended.
        let is_base_url = endpoint_flag.is_some() || variables.get("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT").is_none();

        let certificate = variables.file("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE");
        let key = variables.file("OTEL_EXPORTER_OTLP_CLIENT_KEY");
        Some(Self {
            url: if is_http && is_base_url { with_traces_path(url) } else { url },
            protocol: if is_http { Protocol::HttpBinary } else { Protocol::Grpc },
            timeout: variables.timeout().unwrap_or(OTEL_EXPORTER_OTLP_TIMEOUT_DEFAULT),
            ca: variables.file("OTEL_EXPORTER_OTLP_CERTIFICATE"),
            identity: certificate.zip(key).map(|(cert, key)| IdentityFiles { cert, key }),
        })
    }
}

/// Reads environment variables by the rules of the specification.
struct Variables<'a>(&'a dyn Fn(&str) -> Option<String>);

impl Variables<'_> {
    /// Returns a variable. An empty variable counts as unset.
    fn get(&self, name: &str) -> Option<String> {
        (self.0)(name).filter(|value| !value.is_empty())
    }

    /// Returns the `OTLP_TRACES_` variant of a variable if it is set, and otherwise the variable itself.
    fn get_for_traces(&self, name: &str) -> Option<String> {
        self.get(&name.replace("OTLP_", "OTLP_TRACES_")).or_else(|| self.get(name))
    }

    /// Parses the result of [`Self::get_for_traces`] as a boolean.
    fn is_true(&self, name: &str) -> bool {
        self.get_for_traces(name).is_some_and(|value| value.eq_ignore_ascii_case("true"))
    }

    /// Returns the file whose path is the result of [`Self::get_for_traces`].
    fn file(&self, name: &'static str) -> Option<FlagFile> {
        self.get_for_traces(name).map(|path| FlagFile { flag: name, path: path.into() })
    }

    /// Returns the timeout of an export. A value that isn't a positive number counts as unset.
    fn timeout(&self) -> Option<Duration> {
        let ms = self.get_for_traces("OTEL_EXPORTER_OTLP_TIMEOUT")?.parse().ok()?;
        (ms > 0).then(|| Duration::from_millis(ms))
    }
}

/// Returns the SDK's batch settings, with the `OTEL_BSP_*` variables clamped to safe values.
pub(super) fn batch_config() -> BatchConfig {
    let number = |name| std::env::var(name).ok()?.parse::<u64>().ok();
    let mut config = BatchConfigBuilder::default();
    let queue_size = number("OTEL_BSP_MAX_QUEUE_SIZE");
    if let Some(spans) = queue_size {
        config = config.with_max_queue_size(spans.clamp(1, MAX_QUEUED_SPANS) as usize);
    }
    // The SDK has already capped the batch size at the queue size, and exports nothing with a batch size of 0.
    if queue_size == Some(0) || number("OTEL_BSP_MAX_EXPORT_BATCH_SIZE") == Some(0) {
        config = config.with_max_export_batch_size(1);
    }
    if let Some(ms) = number("OTEL_BSP_SCHEDULE_DELAY") {
        config = config.with_scheduled_delay(Duration::from_millis(ms).max(MIN_BATCH_DELAY));
    }
    config.build()
}

fn with_traces_path(url: String) -> String {
    if url.ends_with(TRACES_PATH) { url } else { format!("{}{TRACES_PATH}", url.trim_end_matches('/')) }
}

/// True for a URL with the standard port of OTLP over HTTP, or with a path, which gRPC can't have.
fn suggests_http(url: &str) -> bool {
    let after_scheme = url.split_once("://").map_or(url, |(_, rest)| rest).trim_end_matches('/');
    after_scheme.ends_with(&format!(":{DEFAULT_HTTP_PORT}")) || after_scheme.contains('/')
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the protocol and the URL, or "off".
    /// `variables` are assignments without the prefixes `OTEL_` and `EXPORTER_OTLP_`.
    fn read(endpoint_flag: Option<&str>, variables: &str) -> String {
        let environment = |name: &str| {
            let name = name.trim_start_matches("OTEL_").trim_start_matches("EXPORTER_OTLP_");
            let mut assignments = variables.split(' ').filter_map(|assignment| assignment.split_once('='));
            assignments.find(|(key, _)| *key == name).map(|(_, value)| value.to_owned())
        };
        let Some(destination) = Destination::read(endpoint_flag, environment) else { return "off".into() };
        format!("{:?} {}", destination.protocol, destination.url)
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
