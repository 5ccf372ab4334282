//! Encodes one metric family per call. Name, help text and labels are given at the call, so that each family is defined
//! in one place.

use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use std::fmt;

/// Labels of one sample.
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
pub fn counters<'a, const N: usize>(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    samples: impl IntoIterator<Item = (Labels<'a, N>, u64)>,
) -> fmt::Result {
    let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
    for (labels, value) in samples {
        family.encode_family(&labels)?.encode_counter::<NoLabelSet, _, f64>(&value, None)?;
    }
    Ok(())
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
#[derive(Default)]
pub(super) struct Buckets {
    /// (upper bound in seconds, number of observations) of each bucket.
    pub buckets: Vec<(f64, u64)>,
    /// Sum of all observations in seconds.
    pub sum_seconds: f64,
}

impl Buckets {
    /// Adds the observations of buckets with the same bounds.
    pub fn add(&mut self, other: &Self) {
        if self.buckets.is_empty() {
            self.buckets = other.buckets.iter().map(|(bound, _)| (*bound, 0)).collect();
        }
        self.buckets.iter_mut().zip(&other.buckets).for_each(|((_, n), (_, more))| *n += more);
        self.sum_seconds += other.sum_seconds;
    }

    /// Adds all buckets below a bound to the one with this bound.
    pub fn merge_below(mut self, first: f64) -> Self {
        let below = self.buckets.partition_point(|(bound, _)| *bound < first);
        let observations: u64 = self.buckets.drain(..below).map(|(_, n)| n).sum();
        if let Some((_, n)) = self.buckets.first_mut() {
            *n += observations;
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
        let count = buckets.iter().map(|(_, n)| n).sum();
        family.encode_family(&labels)?.encode_histogram::<NoLabelSet>(sum_seconds, count, &buckets, None)?;
    }
    Ok(())
}
