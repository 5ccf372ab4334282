//! Full-screen view of the overview.

use crate::commands::ctl::replicas;
use crate::commands::top::{Source, rows};
use crate::table;
use prefixd_net::error_chain;
use prefixd_proto::finding::Severity;
use prefixd_routing_service::overview::RouterOverview;
use ratatui::Frame;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEventKind, KeyModifiers};
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::Stylize;
use ratatui::text::{Line, Text};
use ratatui::widgets::{Paragraph, Sparkline, Wrap};
use std::io;
use std::ops::ControlFlow;
use std::time::Duration;
use tokio::sync::mpsc;

const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Lines by which page up and page down scroll.
const PAGE: usize = 20;
/// Maximum number of findings below the status summary, so that the engines stay visible.
const MAX_FURTHER_FINDINGS: usize = 3;
/// The chart gives way to the tables if fewer lines remain below the findings.
const MIN_LINES_WITH_CHART: u16 = 20;

enum Update {
    Overview(anyhow::Result<Box<RouterOverview>>),
    Terminal(io::Result<Event>),
}

/// State of the screen.
struct Screen {
    overview: RouterOverview,
    /// Why the last refresh has failed.
    error: Option<anyhow::Error>,
    /// First engine that is shown.
    first: usize,
}

/// Shows the overview until the user ends it.
///
/// # Errors
/// The terminal can't be read or written.
pub(super) async fn run(source: Source, overview: RouterOverview) -> io::Result<()> {
    let (sender, mut updates) = mpsc::channel(8);
    let keys = sender.clone();
    std::thread::spawn(move || while keys.blocking_send(Update::Terminal(event::read())).is_ok() {});
    let refreshes = tokio::spawn(async move {
        loop {
            tokio::time::sleep(REFRESH_INTERVAL).await;
            if sender.send(Update::Overview(source.overview().await.map(Box::new))).await.is_err() {
                return;
            }
        }
    });
    let mut terminal = ratatui::try_init()?;
    let mut screen = Screen { overview, error: None, first: 0 };
    let result = loop {
        if let Err(error) = terminal.draw(|frame| screen.draw(frame)) {
            break Err(error);
        }
        match updates.recv().await {
            Some(Update::Overview(Ok(overview))) => {
                screen.overview = *overview;
                screen.error = None;
            }
            Some(Update::Overview(Err(error))) => screen.error = Some(error),
            Some(Update::Terminal(Ok(event))) => {
                if screen.handle(&event).is_break() {
                    break Ok(());
                }
            }
            Some(Update::Terminal(Err(error))) => break Err(error),
            None => break Ok(()),
        }
    };
    refreshes.abort();
    ratatui::restore();
    result
}

impl Screen {
    /// Scrolls the engines, or breaks if the user wants to quit.
    fn handle(&mut self, event: &Event) -> ControlFlow<()> {
        let Event::Key(key) = event else { return ControlFlow::Continue(()) };
        if key.kind == KeyEventKind::Release {
            return ControlFlow::Continue(());
        }
        let last = self.overview.index.engines.len().saturating_sub(1);
        self.first = match key.code {
            KeyCode::Char('q') | KeyCode::Esc => return ControlFlow::Break(()),
            KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => return ControlFlow::Break(()),
            KeyCode::Down => self.first + 1,
            KeyCode::PageDown => self.first + PAGE,
            KeyCode::Up => self.first.saturating_sub(1),
            KeyCode::PageUp => self.first.saturating_sub(PAGE),
            KeyCode::Home => 0,
            KeyCode::End => last,
            _ => self.first,
        }
        .min(last);
        ControlFlow::Continue(())
    }

    fn draw(&self, frame: &mut Frame<'_>) {
        let overview = &self.overview;
        let verdict = self.verdict();
        let width = frame.area().width.max(1);
        let traffic = Text::from(rows::traffic(overview));
        let nodes = rows::nodes(overview);
        // The list may have become shorter since the user has scrolled.
        let first = self.first.min(overview.index.engines.len().saturating_sub(1));
        let remaining = overview.index.engine_count.saturating_sub(first as u64);
        let engines = replicas::text(&overview.index.engines[first..], remaining, width.into());
        let verdict_height = wrapped_height(&verdict, width).saturating_add(1);
        let has_chart = frame.area().height.saturating_sub(verdict_height) >= MIN_LINES_WITH_CHART;
        let heights = [
            Constraint::Length(verdict_height),
            Constraint::Length(wrapped_height(&traffic, width)),
            Constraint::Length(if has_chart { 3 } else { 0 }),
            Constraint::Fill(1),
            Constraint::Length(1),
        ];
        let [top, traffic_area, chart, rest, footer] = Layout::vertical(heights).areas(frame.area());
        let at_most = |lines: usize, most: u16| Constraint::Length(u16::try_from(lines).unwrap_or(u16::MAX).min(most));
        let heights = [
            at_most(engines.lines().count(), rest.height / 2),
            Constraint::Fill(1),
            at_most(nodes.len(), rest.height / 3),
        ];
        let [engine_area, detail_area, node_area] = Layout::vertical(heights).spacing(1).areas(rest);
        frame.render_widget(Paragraph::new(verdict).wrap(Wrap { trim: false }), top);
        frame.render_widget(Paragraph::new(traffic).wrap(Wrap { trim: false }), traffic_area);
        frame.render_widget(Paragraph::new(rows::details(overview)).wrap(Wrap { trim: false }), detail_area);
        self.draw_chart(frame, chart);
        frame.render_widget(Paragraph::new(table::render_within(&nodes, width.into())), node_area);
        frame.render_widget(Paragraph::new(engines), engine_area);
        let keys = format!("{} engines   ↑ ↓ scroll   q end", overview.index.engine_count);
        frame.render_widget(Paragraph::new(keys).dark_gray(), footer);
    }

    fn verdict(&self) -> Text<'_> {
        let verdict = &self.overview.index.summary;
        if let Some(error) = &self.error {
            let mut text = Text::from("✕ No answer; the figures below are stale").red().bold();
            text.extend(error_chain(&**error).lines().map(|line| Line::from(line.to_owned())));
            return text;
        }
        let title = match self.overview.index.findings.first().map(|finding| finding.severity) {
            None => format!("✓ {}", verdict.title).green(),
            Some(Severity::WritesDown | Severity::Failing) => format!("✕ {}", verdict.title).red(),
            Some(_) => format!("! {}", verdict.title).yellow(),
        };
        let mut lines = vec![Line::from(title.bold()), Line::from(verdict.explanation.as_str())];
        lines.extend((!verdict.next_step.is_empty()).then(|| Line::from(verdict.next_step.as_str())));
        let further = rows::further_findings(&self.overview);
        let hidden = further.len().saturating_sub(MAX_FURTHER_FINDINGS);
        lines.extend(further.into_iter().take(MAX_FURTHER_FINDINGS).map(Line::from));
        if hidden > 0 {
            lines.push(Line::from(format!("{hidden} more in `prefixd ctl status`")));
        }
        lines.into()
    }

    /// Draws the first token and the cached share. Without requests to a proxy, draws the prompt tokens of lookups.
    fn draw_chart(&self, frame: &mut Frame<'_>, area: Rect) {
        let traffic = &self.overview.index.traffic;
        let requests = &self.overview.requests;
        let largest = |values: &[u64]| values.iter().copied().max().unwrap_or(0).max(1);
        let mut waits = Vec::new();
        let mut shares = Vec::new();
        for point in &requests.points {
            waits.push(point.wait_p95_us.unwrap_or(0));
            shares.push(100 * point.totals.cached_tokens / point.totals.prompt_tokens.max(1));
        }
        let charts = if requests.totals.requests > 0 {
            [("p95", &waits, largest(&waits)), ("cached share", &shares, 100)]
        } else {
            [
                ("asked", &traffic.asked, largest(&traffic.asked)),
                ("predicted", &traffic.matched, largest(&traffic.asked)),
            ]
        };
        let lines: [Rect; 2] = Layout::vertical([Constraint::Length(1); 2]).areas(area);
        for (line, (label, values, most)) in lines.into_iter().zip(charts) {
            let [name, chart] = Layout::horizontal([Constraint::Length(13), Constraint::Fill(1)]).areas(line);
            frame.render_widget(Paragraph::new(label).dark_gray(), name);
            let first = values.len().saturating_sub(usize::from(chart.width));
            frame.render_widget(Sparkline::default().data(&values[first..]).max(most).green(), chart);
        }
    }
}

/// Lines of a text that is wrapped at a width.
fn wrapped_height(text: &Text<'_>, width: u16) -> u16 {
    let lines: usize = text.lines.iter().map(|line| line.width().div_ceil(width.into())).sum();
    u16::try_from(lines).unwrap_or(u16::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use prefixd_proto::finding::Finding;
    use prefixd_routing::journal::Summary;
    use prefixd_server::finding_codes::{ENGINES_SILENT, VOTER_MISSING};
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;
    use serde_json::json;

    fn sample() -> RouterOverview {
        let node = |name: &str, ready| json!({"name": name, "role": "voter", "ready": ready, "lag": 3, "memory_bytes": 48 << 20});
        let engine = |replica: &str, state: &str| {
            json!({
                "tenant": "acme", "model": "llama", "replica": replica, "state": state, "address": "", "hash_scheme": "vllm",
                "running": 12, "waiting": 0, "kv_usage": 0.5, "hit_rate": 0.75, "blocks": 4096, "last_report_s": 1,
            })
        };
        let verdict = json!({
            "level": "degraded", "title": "A node is missing", "summary": "2 of 3 voters answer.", "next_step": "Start n2.",
        });
        let findings = [
            Finding::new(Severity::Degraded, VOTER_MISSING, "2 of 3 voters answer", "start n2"),
            Finding::new(Severity::Degraded, ENGINES_SILENT, "engine-\u{1b}[2J is quiet", "check it"),
        ];
        let traffic = json!({
            "interval_s": 30, "asked": [0, 50, 100], "matched": [0, 25, 80], "lookups": 9,
            "without_hint": [{"reason": "The prompt is shorter than a block", "count": 2}],
        });
        let engines =
            [engine("engine-1", "active"), engine("engine-2", "silent"), engine("engine-\u{1b}[2J", "active")];
        let rates = json!({"lookups_per_s": 12.0, "reports_per_s": 3.0});
        let index = json!({"entries": 250, "max_entries": 1_000, "bytes": 9_000, "rates": rates});
        let overview = json!({
            "node": "n0", "release": "0.1.0", "verdict": verdict, "nodes": [node("n0", Some(true)), node("n2", None)],
            "engines": engines, "engine_count": 3, "traffic": traffic, "index_summary": index,
            "hit_rates": {"is_mean": false, "is_incomplete": false, "predicted": 0.7},
            "has_lookups": false, "has_extension": false, "quotas": [],
            "requests": Summary::default(), "slowest": [], "latest": [], "events": [], "findings": findings,
        });
        serde_json::from_value(overview).unwrap()
    }

    #[test]
    fn fits_into_terminals_of_any_size() {
        for (width, height) in [(80, 26), (40, 10), (1, 1)] {
            let screen = Screen { overview: sample(), error: None, first: 0 };
            let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
            terminal.draw(|frame| screen.draw(frame)).unwrap();
            let text = terminal.backend().to_string();
            println!("{text}");
            let parts = [
                "A node is missing",
                "Start n2.",
                "is quiet; check it",
                "no answer",
                "engine-2",
                "silent",
                "70% of 150 prompt tokens",
                "250 entries, 25% of the limit of 1000",
                "12.0 lookups/s; unknown for 2 of 2 nodes",
            ];
            assert!(width < 80 || parts.iter().all(|part| text.contains(part)), "{text}");
        }
    }

    #[test]
    fn the_text_has_no_control_characters_of_names() {
        let text = rows::text(&sample());
        println!("{text}");
        assert_eq!(text.matches("Also: ").count(), 1, "{text}");
        assert!(text.contains("engine-2") && !text.contains('\u{1b}'), "{text}");
    }

    #[test]
    fn q_ends_and_arrows_scroll() {
        let mut screen = Screen { overview: sample(), error: None, first: 0 };
        let press = |code| Event::Key(event::KeyEvent::new(code, KeyModifiers::NONE));
        assert!(screen.handle(&press(KeyCode::PageDown)).is_continue());
        assert_eq!(screen.first, 2);
        assert!(screen.handle(&press(KeyCode::Up)).is_continue());
        assert_eq!(screen.first, 1);
        assert!(screen.handle(&press(KeyCode::Char('q'))).is_break());
    }
}
