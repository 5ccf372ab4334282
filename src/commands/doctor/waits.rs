//! Says how long requests waited behind other prompts, and whether `--shortest-first` would help.

use super::report::{Outcome, Problem};
use prefixd_routing::journal::Summary;

/// The setting is suggested if it would save this share of the wait, and this much time in total.
const NOTABLE_SHARE: f64 = 0.15;
const NOTABLE_US: u64 = 5_000_000;

/// Judges the recent streams at the proxies.
pub(super) fn check(recent: Option<&Summary>) -> Outcome {
    let Some(totals) = recent.map(|recent| recent.totals).filter(|totals| totals.first_token_us > 0) else {
        return Outcome::Skipped("no stream was seen in the last 5 minutes".to_owned());
    };
    let share = |us: u64| us as f64 / totals.first_token_us as f64;
    let text = format!(
        "about {:.0}% of the time to the first token was spent behind other prompts",
        100.0 * share(totals.behind_us)
    );
    if totals.long_prefills == 0 || totals.avoidable_us < NOTABLE_US || share(totals.avoidable_us) < NOTABLE_SHARE {
        return Outcome::Ok(text);
    }
    Outcome::Warning(Problem::new(
        format!("{text}, and short prompts waited behind long ones"),
        "Start the nodes with --shortest-first '*': see docs/schedule-prefills.md.",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggests_the_setting_if_short_prompts_wait_for_long_ones() {
        for (avoidable_us, long_prefills, is_suggested) in
            [(30_000_000, 1, true), (30_000_000, 0, false), (9_000_000, 1, false)]
        {
            let mut recent = Summary::default();
            recent.totals.first_token_us = 100_000_000;
            recent.totals.avoidable_us = avoidable_us;
            recent.totals.long_prefills = long_prefills;
            assert_eq!(matches!(check(Some(&recent)), Outcome::Warning(_)), is_suggested);
        }
    }
}
