//! Runs all benchmarks and writes medians and spreads to docs/index/results.md. `run.sh` runs it.
//!
//! The parts (index, three nodes, backups) alternate, so that other load on the machine affects all of them.
//!
//! | variable | effect |
//! |---|---|
//! | PREFIXD_BENCH_ROUNDS | number of rounds, 3 by default |
//! | PREFIXD_BENCH_PARTS | parts to run: engine,nodes,backup |
//! | PREFIXD_BENCH_PAGE | another file to write |

mod cluster;
mod figures;
#[path = "../metrics.rs"]
mod metrics;
mod nodes;
mod page;

use figures::{BenchError, Figures};
use std::path::PathBuf;
use std::process::Command;

fn setting(name: &str, default: &str) -> String {
    std::env::var(name).unwrap_or_else(|_| default.to_owned())
}

fn main() -> Result<(), BenchError> {
    let rounds: u32 = setting("PREFIXD_BENCH_ROUNDS", "3").parse()?;
    let parts = setting("PREFIXD_BENCH_PARTS", "engine,nodes,backup");
    let page = PathBuf::from(setting("PREFIXD_BENCH_PAGE", "docs/index/results.md"));
    let mut figures = Figures::default();
    for round in 1..=rounds {
        for part in parts.split(',') {
            eprintln!("round {round} of {rounds}: {part}");
            match part {
                "engine" => bench(&mut figures, part, &["-p", "prefixd-index", "--bench", "engine"])?,
                "nodes" => nodes::measure(&mut figures)?,
                "backup" => bench(&mut figures, part, &["-p", "prefixd", "--bench", "backup"])?,
                other => return Err(format!("PREFIXD_BENCH_PARTS: unknown part {other:?}").into()),
            }
        }
    }
    page::write(&page, &figures, rounds)
}

/// Runs another benchmark and parses its lines "name | figure | unit".
fn bench(figures: &mut Figures, part: &str, arguments: &[&str]) -> Result<(), BenchError> {
    let output = Command::new(env!("CARGO")).arg("bench").args(arguments).output()?;
    if !output.status.success() {
        return Err(format!("cargo bench {arguments:?}: {}", String::from_utf8_lossy(&output.stderr)).into());
    }
    for line in String::from_utf8(output.stdout)?.lines() {
        let cells: Vec<&str> = line.split('|').map(str::trim).collect();
        if let [name, figure, unit] = cells[..] {
            figures.add(part, name, figure.parse()?, unit);
        }
    }
    Ok(())
}
