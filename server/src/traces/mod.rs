//! OpenTelemetry traces. A process has at most one exporter. Without it, no span is created.

pub(crate) mod export;
pub mod propagation;
pub(crate) mod spans;
mod variables;
