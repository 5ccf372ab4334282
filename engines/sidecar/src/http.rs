//! The sidecar's own HTTP port: `/healthz` and `/metrics`.

use crate::counters::Replicas;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::get;
use prefixd_net::http_server::{self, HttpLimits};
use prefixd_net::log_writer::STDERR;
use prefixd_net::tls::ConnectionLimiter;
use prometheus_client::encoding::prometheus_text;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::registry::Registry;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

const MAX_CONNECTIONS: usize = 64;
/// Timeout for the headers of a request, and for idle connections.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Serves the port until the task is aborted.
pub async fn serve(listener: TcpListener, replicas: Arc<Replicas>) {
    let routes = axum::Router::new()
        .route("/healthz", get(health))
        .route("/metrics", get(metrics))
        .fallback((StatusCode::NOT_FOUND, "only /healthz and /metrics exist\n"))
        .with_state(replicas);
    let limits = HttpLimits { connections: ConnectionLimiter::evicting_oldest(MAX_CONNECTIONS), timeout: TIMEOUT };
    if let Err(error) = http_server::serve(listener, None, routes, limits, CancellationToken::new()).await {
        tracing::error!(%error, "the sidecar can't serve --http");
    }
}

async fn health(State(replicas): State<Arc<Replicas>>) -> (StatusCode, &'static str) {
    if replicas.is_healthy() {
        (StatusCode::OK, "ok\n")
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, "not all engines are reported; see the log\n")
    }
}

async fn metrics(State(replicas): State<Arc<Replicas>>) -> Result<String, StatusCode> {
    let mut registry = Registry::default();
    replicas.register(&mut registry);
    let dropped_lines = ConstCounter::new(STDERR.dropped_lines());
    let help = "Log lines dropped because standard error was blocked or failed";
    registry.register("prefixd_log_dropped_lines", help, dropped_lines);
    let mut page = String::new();
    prometheus_text::encode(&mut page, &registry).map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)?;
    Ok(page)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn shows_the_metrics_of_each_replica() {
        let replicas = Arc::new(Replicas::default());
        replicas.add("a\"b").gaps.inc();
        let page = metrics(State(replicas)).await.unwrap();
        for line in [
            r#"prefixd_sidecar_gaps_total{replica="a\"b"} 1"#,
            r#"prefixd_sidecar_reporting{replica="a\"b"} 0"#,
            r#"prefixd_sidecar_dropped_blocks_total{replica="a\"b",reason="malformed"} 0"#,
        ] {
            assert!(page.lines().any(|found| found == line), "{line} is not in:\n{page}");
        }
    }
}
