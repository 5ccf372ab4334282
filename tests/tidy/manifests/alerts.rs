//! Alerts use documented metrics and labels, link to the runbook, and look like PromQL. With promtool they are parsed,
//! and tested with the series in deploy/statefulset/alerts.test.yaml.

use super::{at, documents, folder, items, text};
use crate::findings::declared_codes;
use crate::pages::Page;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

/// Functions and operators of PromQL that the alerts use.
const PROMQL_WORDS: [&str; 18] = [
    "abs",
    "absent",
    "and",
    "by",
    "count",
    "histogram_quantile",
    "increase",
    "max",
    "min",
    "offset",
    "on",
    "or",
    "predict_linear",
    "rate",
    "sum",
    "time",
    "timestamp",
    "unless",
];
/// Labels of every target of a ServiceMonitor, and of histograms.
const TARGET_LABELS: [&str; 5] = ["namespace", "pod", "job", "instance", "le"];
/// Series that Prometheus adds for every target.
const UP: &str = "up";
/// Parts of metric names, and codes of findings; there must be an alert for each.
const REQUIRED: [&str; 20] = [
    "lookups_failing",
    "reports_failing",
    "lookup_latency",
    "lookup_prompt_tokens",
    "route_prompt_tokens",
    "ingest_updates",
    "no_leader",
    "leader_changes",
    "fsync_seconds",
    "disk_free",
    "lag_entries",
    "stale_seconds",
    "diverged",
    "log_growth_ratio",
    "index_full",
    "pool_saturated",
    "quorum_margin",
    "clock_skew",
    "certificate_expiry",
    "last_successful_time",
];

fn rules() -> Vec<Value> {
    let groups = documents(&text("deploy/statefulset/alerts.yaml"))[0]["groups"].clone();
    items(&groups).iter().flat_map(|group| items(&group["rules"]).to_vec()).collect()
}

/// Series and labels in docs/metrics.md. A histogram has three series.
fn documented_series() -> BTreeMap<String, BTreeSet<String>> {
    let page = text("docs/metrics.md");
    let rows = page.lines().filter_map(|line| {
        let cells: Vec<_> = line.strip_prefix("| `")?.split('|').map(str::trim).collect();
        let labels = cells.get(2)?.split(", ").filter(|label| !label.is_empty()).map(str::to_owned).collect();
        Some((cells[0].trim_matches('`').to_owned(), cells[1].to_owned(), labels))
    });
    let series = |(name, kind, labels): (String, String, BTreeSet<String>)| match kind.as_str() {
        "histogram" => {
            ["_bucket", "_sum", "_count"].map(|end| (format!("{name}{end}"), labels.clone())).into_iter().collect()
        }
        _ => vec![(name, labels)],
    };
    rows.flat_map(series).collect()
}

/// Series of other exporters in docs/metrics.md: their labels, and the exporter.
fn external_series() -> BTreeMap<String, (BTreeSet<String>, String)> {
    let page = text("docs/metrics.md");
    let lines = page.lines().filter_map(|line| line.strip_prefix("- `kube_").map(|rest| format!("kube_{rest}")));
    let parsed = lines.map(|line| {
        let (name, rest) = line.split_once("` (").expect("the exporter");
        let (exporter, rest) = rest.split_once("; labels ").expect("labels");
        let labels = rest.split(')').next().expect("an end").split(", ").map(str::to_owned).collect();
        (name.to_owned(), (labels, exporter.to_owned()))
    });
    parsed.collect()
}

#[derive(Debug, PartialEq)]
enum Token {
    Name(String),
    Text,
    Other(String),
}

/// Splits an expression into tokens.
fn tokens(expression: &str) -> Result<Vec<Token>, String> {
    let mut found = Vec::new();
    let mut rest = expression;
    while let Some(first) = rest.chars().next() {
        let taken = match first {
            c if c.is_whitespace() => 1,
            c if c.is_ascii_alphabetic() || c == '_' => {
                let end = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_' && c != ':').unwrap_or(rest.len());
                found.push(Token::Name(rest[..end].to_owned()));
                end
            }
            '"' => {
                let end = rest[1..].find('"').ok_or(format!("unterminated string: {rest}"))? + 2;
                found.push(Token::Text);
                end
            }
            c if c.is_ascii_digit() => {
                let end = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '.').unwrap_or(rest.len());
                found.push(Token::Other(rest[..end].to_owned()));
                end
            }
            _ => {
                let two = rest.get(..2).filter(|two| ["==", "!=", ">=", "<=", "=~", "!~"].contains(two));
                let one = rest.get(..1).filter(|one| "(){}[],=<>+-*/".contains(one));
                let operator = two.or(one).ok_or(format!("{first:?} is not PromQL"))?;
                found.push(Token::Other(operator.to_owned()));
                operator.len()
            }
        };
        rest = &rest[taken..];
    }
    Ok(found)
}

/// The brackets that are open at each token. Fails if they don't match.
fn open_brackets(tokens: &[Token]) -> Result<Vec<String>, String> {
    let mut open = String::new();
    let mut before = Vec::new();
    for token in tokens {
        before.push(open.clone());
        let Token::Other(sign) = token else { continue };
        match sign.as_str() {
            "(" | "{" | "[" => open.push_str(sign),
            ")" | "}" | "]" => {
                let expected = match sign.as_str() {
                    ")" => '(',
                    "}" => '{',
                    _ => '[',
                };
                if open.pop() != Some(expected) {
                    return Err(format!("unmatched {sign}"));
                }
            }
            _ => {}
        }
    }
    if open.is_empty() { Ok(before) } else { Err(format!("unclosed {open}")) }
}

/// Describes what is wrong with an expression.
fn problems(expression: &str, documented: &BTreeMap<String, BTreeSet<String>>) -> Vec<String> {
    let external = external_series();
    let parsed = tokens(expression).and_then(|tokens| open_brackets(&tokens).map(|open| (tokens, open)));
    let (tokens, open) = match parsed {
        Ok(parsed) => parsed,
        Err(problem) => return vec![problem],
    };
    let mut wrong = Vec::new();
    let mut metrics = Vec::new();
    let mut labels = Vec::new();
    for (n, token) in tokens.iter().enumerate() {
        let Token::Name(name) = token else { continue };
        let after_by = || {
            let begin = tokens[..n].iter().rposition(|t| *t == Token::Other("(".into()));
            begin
                .and_then(|at| at.checked_sub(1))
                .is_some_and(|at| matches!(&tokens[at], Token::Name(word) if word == "by" || word == "on"))
        };
        if open[n].ends_with('{') || (open[n].ends_with('(') && after_by()) {
            labels.push(name.clone());
        } else if documented.contains_key(name) || external.contains_key(name) || name == UP {
            metrics.push(name.clone());
        } else if !PROMQL_WORDS.contains(&name.as_str()) {
            wrong.push(format!("{name} is neither a metric in docs/metrics.md nor a known word of PromQL"));
        }
    }
    if metrics.is_empty() {
        wrong.push("it uses no metric".into());
    }
    let external_labels = metrics.iter().filter_map(|metric| external.get(metric)).flat_map(|(labels, _)| labels);
    let own: BTreeSet<_> =
        metrics.iter().filter_map(|metric| documented.get(metric)).flatten().chain(external_labels).collect();
    let unknown = labels.iter().filter(|label| !TARGET_LABELS.contains(&label.as_str()) && !own.contains(label));
    wrong.extend(unknown.map(|label| format!("none of its metrics has the label {label}")));
    wrong
}

#[test]
fn alerts_use_documented_metrics_and_link_to_the_runbook() {
    let (rules, documented, external) = (rules(), documented_series(), external_series());
    let runbook = Page::read(Path::new("docs/troubleshoot.md"));
    let mut wrong = Vec::new();
    for rule in &rules {
        let name = rule["alert"].as_str().expect("a name");
        let expression = rule["expr"].as_str().expect("an expression");
        let mut report = |problem: String| wrong.push(format!("{name}: {problem}"));
        problems(expression, &documented).into_iter().for_each(&mut report);
        let word = |path: &str| at(rule, path).as_str().unwrap_or_default();
        if !["critical", "warning"].contains(&word("labels/severity")) {
            report(format!("severity {:?}", word("labels/severity")));
        }
        for annotation in ["annotations/summary", "annotations/description"] {
            if word(annotation).len() < 20 || !word(annotation).contains(' ') {
                report(format!("{annotation} is too short"));
            }
        }
        // The reader must know that the alert needs another exporter.
        for (name, (_, exporter)) in &external {
            if expression.contains(name.as_str()) && !word("annotations/description").contains(exporter.as_str()) {
                report(format!("its description doesn't name {exporter}, which exports {name}"));
            }
        }
        let place = word("annotations/runbook").strip_prefix("docs/troubleshoot.md#");
        if !place.is_some_and(|anchor| runbook.has_anchor(anchor)) {
            report(format!("{:?} is not a section of the runbook", word("annotations/runbook")));
        }
    }
    let own: Vec<_> =
        external.keys().filter(|name| documented.contains_key(*name) || name.starts_with("prefixd")).collect();
    assert!(!external.is_empty() && own.is_empty(), "external series: {own:?}");
    let unused = external
        .keys()
        .filter(|name| !rules.iter().any(|rule| rule["expr"].as_str().is_some_and(|e| e.contains(name.as_str()))));
    wrong.extend(unused.map(|name| format!("no alert uses {name}, which docs/metrics.md lists")));
    let has_alert = |word: &&str| rules.iter().any(|rule| rule["expr"].as_str().is_some_and(|e| e.contains(*word)));
    wrong.extend(REQUIRED.iter().filter(|word| !has_alert(word)).map(|word| format!("no alert for {word}")));
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn alerts_use_declared_codes_of_findings() {
    let declared = declared_codes();
    for rule in rules() {
        let expression = rule["expr"].as_str().expect("an expression");
        for selector in expression.split("prefixd_findings{").skip(1) {
            let (matchers, _) = selector.split_once('}').expect("the end of the selector");
            for matcher in matchers.split(',').filter(|matcher| matcher.trim().starts_with("code")) {
                for code in matcher.split('"').nth(1).expect("a value").split('|') {
                    assert!(declared.iter().any(|name| name == code), "{}: unknown code {code}", rule["alert"]);
                }
            }
        }
    }
}

#[test]
fn finds_problems_in_expressions() {
    let documented = documented_series();
    let cases = [
        ("max by (namespace) (prefixd_ready) == 0", None),
        ("rate(prefixd_storage_fsync_seconds_bucket{le=\"0.1\"}[5m]) > 0", None),
        ("prefixd_raedy == 0", Some("prefixd_raedy is neither")),
        ("max(prefixd_ready == 0", Some("unclosed (")),
        ("prefixd_ready{a=\"b} == 0", Some("unterminated")),
        ("prefixd_ready] == 0", Some("unmatched ]")),
        ("sum by (tenant) (prefixd_ready)", Some("label tenant")),
        ("prefixd_storage_fsync_seconds > 1", Some("is neither")),
        ("time() > 1", Some("no metric")),
        ("time() - kube_cronjob_created{cronjob=\"a\"} > 1", None),
        ("kube_cronjob_created{container=\"a\"} > 1", Some("label container")),
        ("kube_pod_info > 1", Some("is neither")),
        ("prefixd_ready = 0 ; 1", Some("not PromQL")),
    ];
    for (expression, expected) in cases {
        let problems = problems(expression, &documented);
        match expected {
            None => assert!(problems.is_empty(), "{expression}: {problems:?}"),
            Some(expected) => assert!(problems.iter().any(|f| f.contains(expected)), "{expression}: {problems:?}"),
        }
    }
}

#[test]
#[ignore = "needs promtool (Debian package prometheus)"]
fn promtool_accepts_the_alerts_and_their_tests() {
    for arguments in [["check", "rules", "alerts.yaml"], ["test", "rules", "alerts.test.yaml"]] {
        let output = Command::new("promtool").args(arguments).current_dir(folder()).output();
        let output = output.expect("promtool runs");
        let printed = [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).into_owned()).concat();
        assert!(output.status.success(), "promtool {arguments:?}: {printed}");
    }
}

#[test]
fn the_dashboards_use_documented_metrics() {
    assert_uses_documented_metrics("deploy/grafana/index.json");
    assert_uses_documented_metrics("deploy/grafana/routing.json");
}

fn assert_uses_documented_metrics(path: &str) {
    let dashboard: Value = serde_json::from_str(&text(path)).expect("JSON");
    let panels = items(&dashboard["panels"]).iter().filter(|panel| panel["type"] != "row");
    let targets = panels.flat_map(|panel| items(&panel["targets"]));
    let documented = documented_series();
    let mut count = 0;
    for expression in targets.map(|target| target["expr"].as_str().expect("an expression")) {
        let words = expression.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        for name in words.filter(|word| {
            ["prefixd_", "inferencecache_", "gen_ai_server_"].iter().any(|start| word.starts_with(start))
        }) {
            assert!(documented.contains_key(name), "{name} is not in docs/metrics.md");
            count += 1;
        }
    }
    assert!(count > 10, "only {count} metrics in {path}");
}
