//! Searches for valid messages of the client API that cost much CPU time for each byte. docs/limits.md says what a
//! message may cost.
//!
//! `PREFIXD_FUZZ_SECONDS=1500 cargo bench -p prefixd-proto --bench cost` searches for 25 minutes instead of 10 seconds.
//! `PREFIXD_FUZZ_SEED` sets the seed; a search also depends on the measured times, so the same seed may find something
//! else. It starts with what earlier searches found, in `expensive.txt`. Arguments like `-- replicas=16 tokens=0` fix parameters instead.
//! With `PREFIXD_FUZZ_SECONDS=0` only these are measured.

mod measure;
mod parameters;

use measure::{Cost, Costs, KINDS};
use parameters::{Parameters, Random, parse};
use std::time::{Duration, Instant};

/// The most expensive parameters of earlier searches, a set on each line.
const EXPENSIVE: &str = include_str!("expensive.txt");
/// Number of parameter sets that are kept for each kind of message.
const KEPT: usize = 12;

/// Parameters, with the cost that was measured for one kind of message.
type Found = (Cost, Parameters);

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{variable} is a number")))
}

/// Measures twice, because other processes can only make it slower. Returns the lower cost of each kind.
fn measure(parameters: Parameters) -> Costs {
    let (first, second) = (measure::run(parameters).0, measure::run(parameters).0);
    std::array::from_fn(|kind| match first[kind].per_byte() < second[kind].per_byte() {
        true => first[kind],
        false => second[kind],
    })
}

/// Keeps the most expensive parameters of each kind, and makes new ones from them.
fn search(fixed: &[(usize, u32)], mut random: Random, duration: Duration) -> [Vec<Found>; KINDS.len()] {
    let with_fixed = |mut parameters: Parameters| {
        fixed.iter().for_each(|&(parameter, value)| parameters.set(parameter, value));
        parameters
    };
    let first = with_fixed(Parameters::ORDINARY);
    let mut found = measure(first).map(|cost| vec![(cost, first)]);
    for line in EXPENSIVE.lines().filter(|_| fixed.is_empty()) {
        let mut parameters = Parameters::ORDINARY;
        parse_all(line.split_whitespace()).into_iter().for_each(|(parameter, value)| parameters.set(parameter, value));
        for (kept, cost) in found.iter_mut().zip(measure(parameters)) {
            kept.push((cost, parameters));
            sort(kept);
        }
    }
    let (begun, mut measurements) = (Instant::now(), 0);
    while begun.elapsed() < duration {
        let mut pick = || {
            let kept = &found[random.below(KINDS.len() as u64) as usize];
            kept[random.below(kept.len() as u64) as usize].1
        };
        let (parent, other) = (pick(), pick());
        let (costs, parameters) = measure::run(with_fixed(parent.changed(&other, &mut random)));
        measurements += 1;
        let is_better = |kind: usize, costs: &Costs| {
            let last = found[kind].get(KEPT - 1);
            last.is_none_or(|(cost, _)| cost.per_byte() < costs[kind].per_byte())
        };
        let better: Vec<usize> = (0..KINDS.len()).filter(|kind| is_better(*kind, &costs)).collect();
        if better.is_empty() {
            continue;
        }
        let costs = measure(parameters);
        for kind in better {
            let kept = &mut found[kind];
            if kept.iter().all(|(_, known)| *known != parameters) {
                kept.push((costs[kind], parameters));
                sort(kept);
                kept.truncate(KEPT);
            }
        }
    }
    println!("{measurements} measurements");
    found
}

/// Puts the most expensive parameters first.
fn sort(found: &mut [Found]) {
    found.sort_by(|(a, _), (b, _)| b.per_byte().total_cmp(&a.per_byte()));
}

fn parse_all<'w>(words: impl Iterator<Item = &'w str>) -> Vec<(usize, u32)> {
    words.map(|word| parse(word).unwrap_or_else(|| panic!("{word} is no parameter"))).collect()
}

fn main() {
    let seconds = number("PREFIXD_FUZZ_SECONDS").unwrap_or(10);
    let seed = number("PREFIXD_FUZZ_SEED").unwrap_or_else(|| u64::from(std::process::id()));
    let words: Vec<String> = std::env::args().skip(1).filter(|word| !word.starts_with('-')).collect();
    let fixed = parse_all(words.iter().map(String::as_str));
    println!("PREFIXD_FUZZ_SEED={seed} PREFIXD_FUZZ_SECONDS={seconds}");
    let ordinary = measure(Parameters::ORDINARY);
    let worst = search(&fixed, Random(seed), Duration::from_secs(seconds)).map(|kept| kept[0]);
    println!("Cost for each byte, in ns of CPU time");
    println!("{:<32} | ordinary |     worst |  ratio | most expensive message | parameters", "");
    for ((name, ordinary), (worst, parameters)) in KINDS.iter().zip(ordinary).zip(worst) {
        let (ordinary, each, most) = (ordinary.per_byte(), worst.per_byte(), worst.most / 1e3);
        println!(
            "{name:<32} | {ordinary:>8.2} | {each:>9.2} | {:>6.1} | {most:>19.0} us | {parameters}",
            each / ordinary
        );
    }
}
