//! The sidecar's own HTTP port: `/healthz` and `/metrics`.

use crate::counters::Counters;
use bytes::Bytes;
use http_body_util::Full;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;

/// Timeout for the headers of a request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// Counters of all replicas, by replica id.
#[derive(Debug, Default)]
pub struct Replicas(Mutex<BTreeMap<String, Arc<Counters>>>);

impl Replicas {
    /// Returns the counters of a replica, which go on if it existed before.
    pub fn add(&self, replica_id: &str) -> Arc<Counters> {
        let mut replicas = self.0.lock();
        Arc::clone(replicas.entry(replica_id.to_owned()).or_default())
    }

    /// Removes a replica that the engine doesn't have any more.
    pub fn remove(&self, replica_id: &str) {
        self.0.lock().remove(replica_id);
    }

    /// Returns true if there are replicas, and the cluster accepts the reports of all.
    fn is_healthy(&self) -> bool {
        let replicas = self.0.lock();
        !replicas.is_empty() && replicas.values().all(|counters| counters.is_reporting())
    }

    /// Returns the metrics page.
    fn metrics(&self) -> String {
        let replicas = self.0.lock();
        let mut page = String::new();
        let mut family = |name: &str, kind: &str, help: &str, samples: Vec<(String, u64)>| {
            _ = writeln!(page, "# HELP {name} {help}\n# TYPE {name} {kind}");
            for (labels, value) in samples {
                _ = writeln!(page, "{name}{{{labels}}} {value}");
            }
        };
        let label = |replica: &str| {
            format!("replica=\"{}\"", replica.replace('\\', r"\\").replace('"', "\\\"").replace('\n', "\\n"))
        };
        let none = Counters::default();
        for (index, (name, help, _)) in none.totals().into_iter().enumerate() {
            let samples = replicas.iter().map(|(replica, counters)| (label(replica), counters.totals()[index].2));
            family(&format!("prefixd_sidecar_{name}_total"), "counter", help, samples.collect());
        }
        for (index, (name, help, _)) in none.gauges().into_iter().enumerate() {
            let samples = replicas.iter().map(|(replica, counters)| (label(replica), counters.gauges()[index].2));
            family(&format!("prefixd_sidecar_{name}"), "gauge", help, samples.collect());
        }
        let drops = replicas.iter().flat_map(|(replica, counters)| {
            let replica = label(replica);
            counters.drops().map(move |(reason, count)| (format!("{replica},reason=\"{}\"", reason.as_str()), count))
        });
        family(
            "prefixd_sidecar_dropped_blocks_total",
            "counter",
            "Blocks that are not reported, by reason",
            drops.collect(),
        );
        page
    }

    fn answer(&self, path: &str) -> (StatusCode, String) {
        match path {
            "/healthz" if self.is_healthy() => (StatusCode::OK, "ok\n".to_owned()),
            "/healthz" => (StatusCode::SERVICE_UNAVAILABLE, "not all engines are reported; see the log\n".to_owned()),
            "/metrics" => (StatusCode::OK, self.metrics()),
            _ => (StatusCode::NOT_FOUND, "only /healthz and /metrics exist\n".to_owned()),
        }
    }
}

/// Serves the port until the task is aborted.
pub async fn serve(listener: TcpListener, replicas: Arc<Replicas>) {
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            // For instance too many open files.
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        let replicas = Arc::clone(&replicas);
        let service = service_fn(move |request: Request<_>| {
            let _: &hyper::body::Incoming = request.body();
            let (status, body) = replicas.answer(request.uri().path());
            let mut response = Response::new(Full::new(Bytes::from(body)));
            *response.status_mut() = status;
            std::future::ready(Ok::<_, Infallible>(response))
        });
        let mut http = hyper::server::conn::http1::Builder::new();
        http.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
        tokio::spawn(http.serve_connection(TokioIo::new(stream), service));
    }
}
