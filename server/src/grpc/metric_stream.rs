//! StreamMetrics: sends the node's metrics at an interval. A slow client receives only the latest values.

use crate::auth::ALL_TENANTS;
use crate::grpc::GrpcContext;
use crate::grpc::caller::Caller;
use crate::grpc::streams::{OpenStream, QUEUE_LENGTH, Responses, send, serve};
use crate::metrics::samples::Sample;
use prefixd_proto::inferencecache::{Metric, StreamMetricsRequest};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// Applies if the request leaves `interval_ms` unset, which protobuf reads as 0.
const DEFAULT_INTERVAL: Duration = Duration::from_secs(10);
const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// Selects the metrics if the request names none.
const DEFAULT_NAME_PREFIX: &str = "inferencecache_";

impl GrpcContext {
    /// Starts a stream of metrics.
    pub(super) fn start_metric_stream(
        self: &Arc<Self>,
        request: StreamMetricsRequest,
        caller: Caller,
    ) -> Result<Responses<Metric>, Status> {
        let open = OpenStream::new(self, caller)?;
        let (sender, responses) = mpsc::channel(QUEUE_LENGTH);
        let interval = match request.interval_ms {
            0 => DEFAULT_INTERVAL,
            ms => Duration::from_millis(ms.into()).max(MIN_INTERVAL),
        };
        let producer = send_metrics(Arc::clone(self), request.names, interval, sender.clone());
        tokio::spawn(serve(open, ALL_TENANTS.to_owned(), sender, producer));
        Ok(ReceiverStream::new(responses))
    }
}

/// Sends the metrics with these names at an interval, until the client has gone.
async fn send_metrics(
    context: Arc<GrpcContext>,
    names: Vec<String>,
    interval: Duration,
    sender: mpsc::Sender<Result<Metric, Status>>,
) -> Result<Infallible, Status> {
    let mut ticks = tokio::time::interval(interval);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        for sample in context.samples.latest().await.iter() {
            if is_requested(sample, &names) {
                send(&sender, sample.metric.clone()).await?;
            }
        }
    }
}

/// True if the `names` of a request select a sample. In the API, an empty list selects the default metrics.
fn is_requested(sample: &Sample, names: &[String]) -> bool {
    if names.is_empty() {
        return sample.family.starts_with(DEFAULT_NAME_PREFIX);
    }
    names.contains(&sample.family) || names.contains(&sample.metric.name)
}
