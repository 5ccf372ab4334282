//! Converts the Prometheus metrics to the protobuf messages of the StreamMetrics call, and caches them.

use prefixd_net::metrics_text;
use prefixd_proto::inferencecache::Metric;
use prometheus_client::encoding::prometheus_text;
use prometheus_client::registry::Registry;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::sync::Mutex;

/// Time for which samples are cached, so that all streams share them.
const MAX_AGE: Duration = Duration::from_millis(500);

/// Value of one series.
#[derive(Clone, Debug, PartialEq)]
pub struct Sample {
    /// Name of the metric without `_bucket`, `_sum` and `_count`.
    pub family: String,
    /// Message with the value.
    pub metric: Metric,
}

/// Latest samples of all metrics.
pub struct MetricSamples {
    registry: Arc<Registry>,
    /// Locked during a collection, so that concurrent callers share its result.
    latest: Mutex<Option<Cached>>,
}

struct Cached {
    taken_at: Instant,
    samples: Arc<[Sample]>,
}

impl MetricSamples {
    /// Creates an empty cache for the metrics of `registry`.
    pub fn new(registry: Registry) -> Self {
        Self { registry: Arc::new(registry), latest: Mutex::default() }
    }

    /// Returns samples that are at most [`MAX_AGE`] old. A failed collection is logged and yields no samples, so that
    /// the streams stay open.
    pub async fn latest(&self) -> Arc<[Sample]> {
        let mut latest = self.latest.lock().await;
        if let Some(Cached { taken_at, samples }) = &*latest
            && taken_at.elapsed() < MAX_AGE
        {
            return Arc::clone(samples);
        }
        let registry = Arc::clone(&self.registry);
        let collection = tokio::task::spawn_blocking(move || collect(&registry));
        // The panic hook logs the cause of a `JoinError`.
        let samples: Arc<[Sample]> = collection.await.unwrap_or_default().into();
        *latest = Some(Cached { taken_at: Instant::now(), samples: Arc::clone(&samples) });
        samples
    }
}

/// Reads all series through the text format, because a registry can only be encoded. Blocking.
fn collect(registry: &Registry) -> Vec<Sample> {
    let mut page = String::new();
    if let Err(error) = prometheus_text::encode(&mut page, registry) {
        tracing::debug!(%error, "could not encode the metrics");
        return Vec::new();
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    parse(&page, i64::try_from(now.as_micros()).unwrap_or(i64::MAX))
}

/// Converts a page in the Prometheus text format.
fn parse(page: &str, timestamp_us: i64) -> Vec<Sample> {
    let convert = |sample: metrics_text::Sample<'_>| Sample {
        family: sample.family.unwrap_or_default().to_owned(),
        metric: Metric {
            name: sample.name.to_owned(),
            r#type: sample.kind.unwrap_or_default().to_owned(),
            labels: sample.labels().map(|(name, value)| (name.to_owned(), value.into_owned())).collect(),
            value: sample.value,
            timestamp_us,
        },
    };
    metrics_text::samples(page).map(convert).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_metrics_page() {
        let page = "# HELP a_total Help.\n# TYPE a_total counter\na_total{model=\"a\\\"b, c=\\\\\\n\",x=\"\"} 3\n\
                    # HELP h Help.\n# TYPE h histogram\nh_sum 0.5\nh_bucket{le=\"+Inf\"} 2\n";
        let samples = parse(page, 7);
        let [counter, sum, bucket] = &samples[..] else { panic!("{samples:?}") };
        let labels = [("model", "a\"b, c=\\\n"), ("x", "")].map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(counter.metric.value, 3.0);
        assert_eq!(counter.metric.labels, labels.into());
        assert_eq!(counter.metric.name, "a_total");
        assert_eq!(counter.metric.r#type, "counter");
        assert_eq!(counter.metric.timestamp_us, 7);
        assert_eq!(sum.family, "h");
        assert_eq!(sum.metric.name, "h_sum");
        assert_eq!(sum.metric.value, 0.5);
        assert_eq!(bucket.metric.name, "h_bucket");
        assert_eq!(bucket.metric.labels["le"], "+Inf");
    }
}
