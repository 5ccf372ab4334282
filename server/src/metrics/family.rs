//! Encodes one metric family per call. Name, help text and labels are given at the call, so that each family is defined
//! in one place.

use prometheus_client::encoding::{DescriptorEncoder, EncodeCounterValue, NoLabelSet};
use prometheus_client::metrics::MetricType;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

/// Names and values of the labels of one sample.
pub type Labels<'a, const N: usize> = [(&'static str, &'a str); N];

/// Encodes a gauge without labels.
pub(super) fn gauge(encoder: &mut DescriptorEncoder<'_>, name: &str, help: &str, value: f64) -> fmt::Result {
    encoder.encode_descriptor(name, help, None, MetricType::Gauge)?.encode_gauge(&value)
}

/// Encodes a counter without labels. The encoder appends `_total` to the name.
pub(super) fn counter(encoder: &mut DescriptorEncoder<'_>, name: &str, help: &str, value: u64) -> fmt::Result {
    encoder.encode_descriptor(name, help, None, MetricType::Counter)?.encode_counter::<NoLabelSet, _, f64>(&value, None)
}

/// Encodes a family of counters. The encoder appends `_total` to the name.
///
/// # Errors
/// The page can't be written.
pub fn counters<'a, const N: usize, V: EncodeCounterValue>(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    samples: impl IntoIterator<Item = (Labels<'a, N>, V)>,
) -> fmt::Result {
    let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
    for (labels, value) in samples {
        family.encode_family(&labels)?.encode_counter::<NoLabelSet, _, f64>(&value, None)?;
    }
    Ok(())
}

/// Encodes a family of counters that differ in one label. `series` has each value of the label with its counter.
pub(super) fn counters_by<'a>(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    label: &'static str,
    series: impl IntoIterator<Item = (&'static str, &'a AtomicU64)>,
) -> fmt::Result {
    let samples = series.into_iter().map(|(value, counter)| ([(label, value)], counter.load(Ordering::Relaxed)));
    counters(encoder, name, help, samples)
}

/// Encodes a family of gauges.
///
/// # Errors
/// The page can't be written.
pub fn gauges<'a, const N: usize>(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    samples: impl IntoIterator<Item = (Labels<'a, N>, f64)>,
) -> fmt::Result {
    let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
    for (labels, value) in samples {
        family.encode_family(&labels)?.encode_gauge(&value)?;
    }
    Ok(())
}

/// Histogram in the form that the encoder expects: counts are not cumulative, and the last bucket has no upper bound.
pub(super) struct Buckets {
    /// (upper bound in seconds, number of observations) of each bucket.
    pub buckets: Vec<(f64, u64)>,
    /// Sum of all observations in seconds.
    pub sum_seconds: f64,
}

impl Buckets {
    /// Adds the observations of `other`, which must have the same bounds.
    pub fn add(&mut self, other: &Self) {
        for ((_, count), (_, other_count)) in self.buckets.iter_mut().zip(&other.buckets) {
            *count += other_count;
        }
        self.sum_seconds += other.sum_seconds;
    }

    /// Removes the buckets below `min_bound`, and adds their observations to the first remaining bucket.
    pub fn merge_below(mut self, min_bound: f64) -> Self {
        let below = self.buckets.partition_point(|(bound, _)| *bound < min_bound);
        let observations: u64 = self.buckets.drain(..below).map(|(_, count)| count).sum();
        if let Some((_, count)) = self.buckets.first_mut() {
            *count += observations;
        }
        self
    }
}

/// Encodes a family of histograms.
pub(super) fn histograms<'a, const N: usize>(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    samples: impl IntoIterator<Item = (Labels<'a, N>, Buckets)>,
) -> fmt::Result {
    let mut family = encoder.encode_descriptor(name, help, None, MetricType::Histogram)?;
    for (labels, Buckets { buckets, sum_seconds }) in samples {
        let count = buckets.iter().map(|(_, count)| count).sum();
        family.encode_family(&labels)?.encode_histogram::<NoLabelSet>(sum_seconds, count, &buckets, None)?;
    }
    Ok(())
}
