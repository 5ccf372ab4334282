//! Metrics of the process: the standard `process_*` metrics of Prometheus clients, and dropped log lines.

use crate::metrics::family::{counter, gauge};
use prefixd_net::log_writer::STDERR;
use procfs::process::{LimitValue, Process};
use procfs::{ProcResult, boot_time_secs, page_size, ticks_per_second};
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use std::fmt;

/// Resources that the process uses.
#[derive(Copy, Clone, Debug)]
pub struct ProcessResources {
    cpu_s: f64,
    start_s: f64,
    resident_bytes: u64,
    virtual_bytes: u64,
    open_files: usize,
    max_open_files: f64,
}

/// Reads the resources of this process.
///
/// # Errors
/// /proc can't be read.
pub fn read() -> ProcResult<ProcessResources> {
    let process = Process::myself()?;
    let stat = process.stat()?;
    let seconds = |ticks: u64| ticks as f64 / ticks_per_second() as f64;
    Ok(ProcessResources {
        cpu_s: seconds(stat.utime + stat.stime),
        start_s: boot_time_secs()? as f64 + seconds(stat.starttime),
        resident_bytes: stat.rss * page_size(),
        virtual_bytes: stat.vsize,
        open_files: process.fd_count()?,
        max_open_files: match process.limits()?.max_open_files.soft_limit {
            LimitValue::Value(limit) => limit as f64,
            LimitValue::Unlimited => f64::INFINITY,
        },
    })
}

/// Encodes the metrics. `process` is `None` if [`read`] failed, which omits the `process_*` metrics.
pub(super) fn encode(encoder: &mut DescriptorEncoder<'_>, process: Option<ProcessResources>) -> fmt::Result {
    let help = "Log lines dropped because standard error was blocked or failed";
    counter(encoder, "prefixd_log_dropped_lines", help, STDERR.dropped_lines())?;
    let Some(process) = process else { return Ok(()) };
    let help = "User and system CPU time of the process";
    let mut cpu = encoder.encode_descriptor("process_cpu_seconds", help, None, MetricType::Counter)?;
    cpu.encode_counter::<NoLabelSet, _, f64>(&process.cpu_s, None)?;
    for (name, help, value) in [
        ("process_start_time_seconds", "Start of the process, as Unix time", process.start_s),
        ("process_resident_memory_bytes", "Resident memory of the process", process.resident_bytes as f64),
        ("process_virtual_memory_bytes", "Virtual memory of the process", process.virtual_bytes as f64),
        ("process_open_fds", "Open file descriptors", process.open_files as f64),
        ("process_max_fds", "Maximum number of open file descriptors", process.max_open_files),
    ] {
        gauge(encoder, name, help, value)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{SystemTime, UNIX_EPOCH};

    #[test]
    fn reads_the_resources_of_this_process() {
        let process = read().unwrap();
        assert!(process.resident_bytes > 1 << 20, "{process:?}");
        assert!(process.virtual_bytes > process.resident_bytes, "{process:?}");
        assert!(process.open_files >= 3, "{process:?}");
        assert!(process.max_open_files >= process.open_files as f64, "{process:?}");
        let now_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs_f64();
        // The boot time is in whole seconds.
        assert!((-2.0..86_400.0).contains(&(now_s - process.start_s)), "{process:?}");
    }
}
