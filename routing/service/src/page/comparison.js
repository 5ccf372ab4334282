// The latest comparison of policies: its conclusion, a table for all requests, and a table for each key.

import { $, capitalized, duration, element, fill, known, plural, update } from "../elements.js";

/** The confidence level of the intervals over all requests. */
const CONFIDENCE_PERCENT = 99;
const MAX_DURATION_SECONDS = 7 * 24 * 3600;
const DATE_FORMAT = { dateStyle: "medium", timeStyle: "long" };
const STATES = { better: "ok", worse: "bad" };

const decimal = (value, signDisplay) => value.toLocaleString("en", { minimumFractionDigits: 1, maximumFractionDigits: 1, signDisplay });
const signed = (value) => decimal(value, "exceptZero");
const unit = (row) => (row.is_share ? " points" : "%");

/** Rounds up, as the conclusion does. */
function needed(seconds) {
  if (seconds > MAX_DURATION_SECONDS) return "over 7 days";
  if (seconds < 120) return duration(seconds);
  const step = seconds < 7200 ? 60 : 3600;
  return duration(step * Math.ceil(seconds / step));
}

/** The lists of columns that were used so far. A table is only rebuilt if it gets another list. */
const columnLists = new Map();

function columns(baseline, confidence) {
  const id = `${baseline} ${confidence}`;
  if (!columnLists.has(id)) {
    columnLists.set(id, [
      { name: "Measure", cell: (row) => capitalized(row.label).replace("P95", "p95") },
      { name: "prefixd", isNumber: true, cell: (row) => known(row.prefixd, decimal) },
      { name: baseline, isNumber: true, cell: (row) => known(row.baseline, decimal) },
      { name: "Change", isNumber: true, cell: (row) => known(row.change_percent, (change) => signed(change) + unit(row)) },
      { name: `${confidence}% interval`, isNumber: true, cell: (row) => known(row.interval_percent, (ends) => ends.map(signed).join(" to ") + unit(row)) },
      { name: "Finding", cell: ({ finding }) => ({ text: finding, state: STATES[finding] }) },
      { name: "Run longer", isNumber: true, cell: (row) => known(row.seconds_needed, needed) },
    ]);
  }
  return columnLists.get(id);
}

function keySummary({ key, requests, rows }) {
  const parts = [`Key ${key}: ${plural(requests, "request")}`];
  for (const finding of Object.keys(STATES)) {
    const count = rows.filter((row) => row.finding === finding).length;
    if (count) parts.push(`${finding} in ${plural(count, "measure")}`);
  }
  return parts.join(", ");
}

/** Each key keeps its element, so that a table stays open during refreshes. */
function showKeys({ keys, baseline }) {
  const list = $("compared-keys");
  const shown = new Map([...list.children].map((details) => [details.dataset.key, details]));
  const wanted = [];
  for (const report of keys) {
    const details = shown.get(report.key) ?? element("details", {}, element("summary"), element("table", { role: "table" }));
    const [summary, table] = details.children;
    details.dataset.key = report.key;
    const text = keySummary(report);
    if (summary.textContent !== text) summary.textContent = text;
    table.ariaLabel = `Key ${report.key}`;
    fill(table, columns(baseline, report.confidence_percent), report.rows);
    wanted.push(details);
  }
  const isUnchanged = wanted.length === list.children.length && wanted.every((details, i) => details === list.children[i]);
  if (!isUnchanged) list.replaceChildren(...wanted);
}

export function showComparison(report) {
  $("comparison").hidden = !report;
  if (!report) return;
  const started = new Date(report.start_us / 1e3).toLocaleString("en-GB", DATE_FORMAT);
  const left = report.seconds_left ? `, ${duration(report.seconds_left)} left` : "";
  update("comparison-title", `Comparison with ${report.baseline} in the pool ${report.pool}`);
  update("comparison-time", `Started ${started}${left}`);
  update("conclusion", ...report.conclusion.split(/(?<=\.) /).map((sentence) => element("p", {}, sentence)));
  fill($("measures"), columns(report.baseline, CONFIDENCE_PERCENT), report.rows);
  showKeys(report);
}
