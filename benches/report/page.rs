//! Writes the figures as a Markdown page.

use super::figures::{BenchError, Figures};
use std::fmt::Write;
use std::path::Path;
use std::process::Command;

const HEADER: &str = "\
# All benchmark results

`benches/report/run.sh` generates this page. [Benchmarks](../benchmarks.md#index-and-replication) explains the figures.

";

/// Writes the page.
pub fn write(path: &Path, figures: &Figures, rounds: u32) -> Result<(), BenchError> {
    let mut page = format!("{HEADER}{}", machine(rounds)?);
    for part in figures.parts() {
        let title = match part {
            "engine" => "Index (rates per CPU-second of the working thread)",
            "nodes" => "Three nodes and their clients on this machine",
            "backup" => "Backup and restore of 1,000,000 entries",
            other => other,
        };
        write!(page, "\n## {title}\n\n| figure | median | lowest | highest | unit |\n|---|---|---|---|---|\n")?;
        for figure in figures.of(part) {
            let [low, median, high] = figure.spread();
            writeln!(page, "| {} | {median} | {low} | {high} | {} |", figure.name, figure.unit)?;
        }
    }
    if let Some(folder) = path.parent() {
        std::fs::create_dir_all(folder)?;
    }
    std::fs::write(path, page)?;
    println!("written to {}", path.display());
    Ok(())
}

/// Returns date, hardware and system.
fn machine(rounds: u32) -> Result<String, BenchError> {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let (processor, memory, load) = (read("/proc/cpuinfo"), read("/proc/meminfo"), read("/proc/loadavg"));
    let value = |text: &str, name: &str| {
        let line = text.lines().find(|line| line.starts_with(name)).and_then(|line| line.split_once(':'));
        line.map_or_else(|| "unknown".to_owned(), |(_, value)| value.trim().to_owned())
    };
    let run = |program: &str, arguments: &[&str]| -> Result<String, BenchError> {
        let output = Command::new(program).args(arguments).output()?;
        Ok(String::from_utf8(output.stdout)?.trim().to_owned())
    };
    Ok(format!(
        "{}; {} cores of {}, {} of memory, {}, {}; final load average {}. {rounds} rounds.\n",
        run("date", &["-u", "+%F"])?,
        std::thread::available_parallelism()?,
        value(&processor, "model name"),
        value(&memory, "MemTotal"),
        run("uname", &["-sr"])?,
        run("rustc", &["--version"])?,
        load.split(' ').next().unwrap_or("unknown"),
    ))
}
