// The index of the whole cluster: its size, its lookups and reports, and its nodes.

import { Chart } from "./charts.js";
import { $, bar, bytes, compact, duration, element, fill, known, latency, percent, plural, update, whole } from "./elements.js";

/** Height of the charts of the rates in pixels. */
const RATE_CHART_HEIGHT = 120;

const total = (values) => values.reduce((sum, value) => sum + value, 0);
const figure = (text) => element("p", { className: "figure" }, text);
const note = (text) => element("p", { className: "muted" }, text);
const rate = (perSecond) => (perSecond > 0 && perSecond < 0.1 ? "< 0.1" : compact.format(perSecond));
/** Most lookups take less than a millisecond. */
const shortLatency = (us) => (us < 1000 ? `${Number(us.toPrecision(2))} µs` : latency(us));

function readyCell({ ready }) {
  if (ready === null) return { text: "no answer", state: "bad" };
  return ready ? { text: "ready", state: "ok" } : { text: "not ready", state: "warning" };
}

function stalenessCell({ stale_ms }) {
  if (stale_ms === null) return "–";
  return stale_ms < 1000 ? `${stale_ms} ms` : duration(stale_ms / 1000);
}

const logEntries = (count) => `${whole(count)} log ${count === 1 ? "entry" : "entries"}`;
const snapshotAge = ({ snapshot_age_s: age }) => (age === null ? "none yet" : `${duration(age)} ago`);

const NODE_COLUMNS = [
  { name: "Node", cell: (node) => node.name },
  { name: "Role", cell: (node) => node.role },
  { name: "State", cell: readyCell },
  { name: "Lag", isNumber: true, cell: (node) => known(node.lag, logEntries) },
  { name: "Staleness", isNumber: true, cell: stalenessCell },
  { name: "Lookups/s", isNumber: true, cell: (node) => known(node.usage?.rates.lookups_per_s, rate) },
  { name: "Lookup p99", isNumber: true, cell: (node) => known(node.usage?.rates.lookup_p99_us, shortLatency) },
  { name: "Snapshot", isNumber: true, cell: (node) => known(node.usage, snapshotAge) },
  { name: "Disk free", isNumber: true, cell: (node) => known(node.usage?.disk_free_bytes, bytes) },
  { name: "Memory", isNumber: true, cell: (node) => known(node.memory_bytes, bytes) },
];

const QUOTA_COLUMNS = [
  { name: "Tenant", cell: (row) => row.tenant },
  { name: "State", cell: (row) => (row.is_quota_full ? { text: "full", state: "warning" } : { text: "has room", state: "ok" }) },
  { name: "Prefixes", isNumber: true, cell: (row) => whole(row.prefixes) },
  { name: "Quota", isNumber: true, cell: (row) => whole(row.quota) },
  { name: "Evicted entries", isNumber: true, cell: (row) => whole(row.evicted_entries) },
];

const NODE_FINDINGS = ["voter_missing", "node_not_ready", "node_behind"];
const isAboutNodes = ({ severity, code }) => ["writes_down", "not_ready"].includes(severity) || NODE_FINDINGS.includes(code);

/** The nodes move to the top of the page while a finding is about them. */
function showNodes({ nodes, findings }) {
  fill($("nodes"), NODE_COLUMNS, nodes);
  const isWrong = findings.some(isAboutNodes);
  const card = $("nodes-card");
  if (isWrong && card.parentElement !== $("overview")) $("overview").prepend(card);
  if (!isWrong && card.parentElement !== $("index")) $("index-card").after(card);
}

/** Names the nodes whose traffic is missing from the sums. */
function showCoverage(nodes) {
  const missing = nodes.filter((node) => !node.usage).map((node) => node.name);
  if (missing.length) {
    update("coverage", element("span", { className: "state warning" }, `The traffic of ${missing.join(", ")} is unknown, and not included`));
  } else {
    update("coverage", nodes.length > 1 ? `All ${nodes.length} nodes, last minute` : "Last minute");
  }
}

function showEntries({ entries, max_entries: limit, bytes: size }) {
  const ofLimit = limit === null ? "No limit" : `${percent(entries / limit)} of the limit of ${compact.format(limit)}`;
  const memory = entries ? `, ${bytes(size)} on each node` : "";
  update("entries", figure(compact.format(entries)), note(ofLimit + memory), limit === null ? "" : bar(entries / limit));
}

const rateChart = (id, color) => new Chart(id, compact.format, [{ label: "Per second", color }], undefined, RATE_CHART_HEIGHT);
const lookupRateChart = rateChart("lookup-rate-chart", "--accent");
const reportRateChart = rateChart("report-rate-chart", "--second");
const tokenChart = new Chart("lookup-chart", compact.format, [
  { label: "Tokens per second", color: "--second" },
  { label: "Predicted to be cached", color: "--accent" },
]);

/** Draws series that end now, without their leading zeros but the last. Hides a chart that has no value above 0. */
function draw(chart, intervalSeconds, ...series) {
  const [values] = series;
  const firstPositive = values.findIndex((value) => value > 0);
  chart.parent.hidden = firstPositive < 0;
  if (chart.parent.hidden) return;
  const now = Math.floor(Date.now() / 1000);
  const times = values.map((_, i) => now - (values.length - 1 - i) * intervalSeconds);
  const start = values[firstPositive - 1] === 0 ? firstPositive - 1 : firstPositive;
  chart.show([times, ...series].map((all) => all.slice(start)));
}

function showRates({ lookups_per_s, reports_per_s, lookup_p50_us: median, lookup_p99_us: p99 }, traffic) {
  update("latency", figure(known(median, shortLatency)), note(median === null ? "No lookups" : `Median, without the network; p99 ${shortLatency(p99)}`));
  update("lookup-rate", figure(`${rate(lookups_per_s)}/s`), note("From gateways"));
  update("report-rate", figure(`${rate(reports_per_s)}/s`), note("Updates, events and heartbeats"));
  draw(lookupRateChart, traffic.interval_s, traffic.lookups_per_s);
  draw(reportRateChart, traffic.interval_s, traffic.reports_per_s);
}

/** Says where the engines' hit rate comes from. */
function measuredSource({ measured, is_mean, is_incomplete }, queried) {
  if (measured === null) return "No engine has counted any";
  const source = is_mean ? "Mean of their current rates" : `Of ${compact.format(queried)} prompt tokens`;
  return is_incomplete ? `${source}; incomplete, because a sidecar was down` : source;
}

function showTokens(traffic, rates) {
  const { interval_s, asked, matched } = traffic;
  update("share", figure(known(rates.measured, percent)), note(measuredSource(rates, traffic.engines_queried)));
  const all = total(asked);
  update("traffic", figure(known(rates.predicted, percent)), note(all ? `${rates.is_estimated ? "An estimate, of" : "Of"} ${compact.format(all)} prompt tokens` : "No lookups"));
  // The last interval isn't over, and would look like a drop in traffic.
  const perSecond = (counts) => [...counts.slice(0, -1).map((count) => count / interval_s), null];
  draw(tokenChart, interval_s, perSecond(asked), perSecond(matched));
}

/** Lists reasons with their shares of the list's total, which it returns. */
function showCounts(id, reasons) {
  const all = total(reasons.map((row) => row.count));
  const item = ({ reason, count }) => element("li", {}, element("span", {}, reason), element("span", {}, compact.format(count)), bar(count / all));
  update(id, ...reasons.map(item));
  return all;
}

function showReasons({ lookups, without_hint, reason_codes }, nodes) {
  const misses = showCounts("reasons", without_hint);
  $("misses-share").textContent = lookups ? percent(misses / lookups) : "–";
  const summary = lookups ? `${compact.format(misses)} of ${plural(lookups, "lookup")} in the last hour` : "No lookups in the last hour";
  update("misses-summary", summary + (nodes.every((node) => node.usage) ? "" : ", on the nodes that answer"));
  $("codes").hidden = !showCounts("reason-codes", reason_codes);
}

export function showIndex(overview) {
  showCoverage(overview.nodes);
  showEntries(overview.index_summary);
  showRates(overview.index_summary.rates, overview.traffic);
  showNodes(overview);
  $("quotas-card").hidden = !overview.quotas.length;
  fill($("quotas"), QUOTA_COLUMNS, overview.quotas);
  // An extension shows the hits of its own requests.
  $("lookups").hidden = !overview.has_lookups && (overview.latest?.length > 0 || !overview.traffic.engines_queried);
  showTokens(overview.traffic, overview.hit_rates);
  showReasons(overview.traffic, overview.nodes);
}
