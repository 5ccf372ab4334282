// The requests of all nodes: figures, charts, causes, keys, and single requests.

import { Chart } from "../charts.js";
import { $, bar, capitalized, clock, compact, duration, element, fill, known, latency, percent, plural, prose, share, update, whole } from "../elements.js";

/** Requests that are shown until the user wants more. */
const FIRST_REQUESTS = 5;
/** Clients that are named for each cause. */
const MOST_SOURCES = 3;

const CAUSES = {
  new: "New",
  evicted: "Evicted",
  other_engine: "Cached on another engine",
  client_change: "Changed by the client",
  template_change: "Changed by the chat template",
  unknown: "Evicted or changed by the chat template",
};

const WAITS_IN_PREFIXD = {
  backlog: "In prefixd, for a busy engine",
  prefill_backlog: "In prefixd, for a busy prefill engine",
  prefill_time: "In prefixd, for prefill time",
  cache: "In prefixd, for cache capacity",
  no_engine: "In prefixd, for an engine to start",
  unknown: "In prefixd",
};

const WAITS = {
  ...WAITS_IN_PREFIXD,
  engine_queue: "In an engine's queue",
  prefill_engine_queue: "In a prefill engine's queue",
  stalled_engine: "On an engine that made no progress",
};

const PHASES = {
  read_us: "Reading the request",
  queue_us: "Waiting in the queue",
  choice_us: "Choosing the engine",
  retry_us: "Failed attempts",
  prefill_us: "Separate prefill",
  engine_us: "Waiting for the engine",
  output_us: "Rest of the response",
};

const waitChart = new Chart("wait-chart", latency, [
  { label: "Median", color: "--accent" },
  { label: "95th percentile", color: "--second" },
]);
const CACHED_LINES = [
  { label: "prefixd", color: "--accent" },
  { label: "Round-robin (estimate)", color: "--muted", dash: [5, 4] },
];
const cachedChart = new Chart("cached-chart", percent, CACHED_LINES, 1);

/** One color for each of the most frequent statuses. */
const ERROR_COLORS = ["--bad", "--warning", "--second", "--muted", "--text"];
let errorChart;

let overview;
let showsAll = false;

const cachedShare = (totals) => share(totals.cached_tokens, totals.prompt_tokens);
const roundRobinShare = (totals) => share(totals.round_robin_tokens, totals.prompt_tokens);
const span = (text) => element("span", {}, text);

export const errorCell = ({ errors }) => (errors ? { text: compact.format(errors), state: "bad" } : "0");

const waitingRequests = (rows) => rows.reduce((sum, row) => sum + row.waiting_requests, 0);

/** The number of requests that wait in the queues of all nodes. */
export const heldRequests = ({ waits }) => waitingRequests(waits.filter((row) => row.cause in WAITS_IN_PREFIXD));

function showFigure(id, figure, ...note) {
  update(id, element("p", { className: "figure" }, figure), element("p", { className: "muted" }, ...note));
}

function showFigures({ seconds, totals, wait_p50_us, wait_p95_us, waits, engines_found, engines_queried }) {
  const link = element("button", { type: "button", className: "link failed" }, `${compact.format(totals.errors)} failed`);
  const failed = totals.errors ? link : "none failed";
  showFigure("count", compact.format(totals.requests), `in ${duration(seconds)}, `, failed);
  const waiting = waitingRequests(waits) ? `; ${whole(waitingRequests(waits))} waiting now` : "";
  showFigure("wait", known(wait_p50_us, latency), `median; 95% within ${known(wait_p95_us, latency)}${waiting}`);
  let note = `of ${plural(totals.prompt_tokens, "prompt token")}`;
  if (totals.unconfirmed_tokens) note += engines_queried ? ", predicted" : ", an unconfirmed prediction";
  if (totals.unconfirmed_tokens && engines_queried) note += `; the engines found ${percent(engines_found / engines_queried)}`;
  showFigure("cached", known(cachedShare(totals), percent), note);
  if (!totals.prompt_tokens) return showFigure("helping", "–", "No completed requests yet");
  // A prediction counts only as far as the engines' own metrics bear it out.
  const confirmed = totals.unconfirmed_tokens && engines_queried ? engines_found / engines_queried : 1;
  const points = (fraction) => Math.round(100 * Math.min(fraction, confirmed));
  const roundRobin = points(roundRobinShare(totals));
  const gain = points(cachedShare(totals)) - roundRobin;
  const figure = gain ? `${gain > 0 ? "+" : "−"}${plural(Math.abs(gain), "point")}` : "No gain";
  showFigure("helping", figure, `An estimate: round-robin would have cached about ${roundRobin}%`);
}

function showCharts(summary) {
  // The last interval isn't over, and its few requests would look like a sudden change.
  const points = summary.points.slice(0, Math.max(1, summary.points.length - 1));
  const times = points.map((point) => point.time_s);
  waitChart.show([times, points.map((point) => point.wait_p50_us), points.map((point) => point.wait_p95_us)]);
  cachedChart.show([times, points.map((point) => cachedShare(point.totals)), points.map((point) => roundRobinShare(point.totals))]);
}

function showErrors({ points }) {
  const counts = new Map();
  for (const [status, count] of points.flatMap((point) => Object.entries(point.errors))) {
    counts.set(status, (counts.get(status) ?? 0) + count);
  }
  $("errors").hidden = !counts.size;
  if (!counts.size) return;
  const byCount = [...counts.keys()].sort((a, b) => counts.get(b) - counts.get(a));
  const statuses = byCount.slice(0, ERROR_COLORS.length).sort().reverse();
  if (errorChart?.statuses !== statuses.join()) {
    const lines = statuses.map((status, i) => ({ label: status < 400 ? "Broken off" : status, color: ERROR_COLORS[i] }));
    errorChart?.remove();
    errorChart = new Chart("error-chart", compact.format, lines);
    errorChart.statuses = statuses.join();
  }
  const values = statuses.map((status) => points.map((point) => point.errors[status] ?? 0));
  errorChart.show([points.map((point) => point.time_s), ...values]);
}

function sourceNote({ key, user_agent, tokens, detail }) {
  const client = [key, user_agent].filter(Boolean).join(" with ") || "unnamed clients";
  return element("small", {}, `${compact.format(tokens)} from `, element("bdi", {}, client), detail ? `: ${detail}` : "");
}

function showCauses({ causes, advice, totals }) {
  const computed = causes.reduce((sum, row) => sum + row.tokens, 0);
  const item = ({ cause, tokens, sources }) => {
    const amount = span(`${compact.format(tokens)} · ${percent(tokens / totals.prompt_tokens)}`);
    const notes = sources.slice(0, MOST_SOURCES).map(sourceNote);
    return element("li", { className: cause === "new" ? "" : "avoidable" }, span(CAUSES[cause] ?? cause), amount, bar(tokens / computed), ...notes);
  };
  update("causes", ...causes.map(item));
  let summary = `${compact.format(computed)} of ${plural(totals.prompt_tokens, "prompt token")}.`;
  if (totals.saved_by_twice_the_cache) summary += ` Twice the cache would have saved about ${compact.format(totals.saved_by_twice_the_cache)}.`;
  if (totals.unconfirmed_tokens) summary += ` Neither KV events nor responses confirm the hits of ${compact.format(totals.unconfirmed_tokens)} other tokens.`;
  update("causes-summary", summary);
  $("advice").hidden = !advice;
  if (!advice) return;
  $("advice").classList.toggle("notable", advice.is_notable);
  update("advice", `${capitalized(advice.finding)}. `, element("b", {}, ...prose(`${capitalized(advice.remedy)}.`)));
}

function tokenCount(tokens, estimated) {
  return (estimated ? "≈ " : "") + compact.format(tokens);
}

const KEY_COLUMNS = [
  { name: "Key", cell: ({ name }) => name || "(no key)" },
  { name: "Requests", isNumber: true, cell: ({ totals }) => compact.format(totals.requests) },
  { name: "Errors", isNumber: true, cell: ({ totals }) => errorCell(totals) },
  {
    name: "Prompt",
    isNumber: true,
    cell: ({ totals }) => ({ text: tokenCount(totals.prompt_tokens, totals.estimated_prompt_tokens), bar: share(totals.prompt_tokens, overview.requests.totals.prompt_tokens) }),
  },
  { name: "Cached", isNumber: true, cell: ({ totals }) => known(cachedShare(totals), percent) },
  { name: "Output", isNumber: true, cell: ({ totals }) => tokenCount(totals.output_tokens, totals.estimated_output_tokens) },
];

const WAIT_COLUMNS = [
  { name: "Wait", cell: ({ cause }) => WAITS[cause] ?? cause },
  { name: "Waiting now", isNumber: true, cell: (row) => ({ text: whole(row.waiting_requests), state: row.long_waits ? "warning" : "" }) },
  { name: "Longest", isNumber: true, cell: (row) => (row.waiting_requests ? latency(row.longest_us) : "–") },
  { name: "Earlier", isNumber: true, cell: (row) => compact.format(row.ended_requests) },
  { name: "Earlier mean", isNumber: true, cell: (row) => known(share(row.ended_us, row.ended_requests), latency) },
];

function statusCell({ status, error }) {
  if (error === "client_closed") return { text: "client left", state: "warning" };
  if (error === "not_reported" || error === "not_routed") return { text: error.replace("_", " "), state: "warning" };
  return { text: known(status, String), state: error ? "bad" : "ok", note: error === String(status) ? "" : error };
}

const REQUEST_COLUMNS = [
  { name: "Request", cell: (request) => ({ text: request.id, isButton: true, note: clock(request.start_us / 1e6) }) },
  { name: "First token", isNumber: true, cell: (request) => latency(request.duration_us - request.output_us) },
  { name: "Status", cell: statusCell },
  { name: "Client", cell: (request) => ({ text: request.key ?? "–", note: request.user_agent }) },
  { name: "Engine", cell: (request) => [request.prefill_engine, request.engine ?? "–"].filter(Boolean).join(" → ") },
  { name: "Why", cell: (request) => prose(request.explanation).map((part) => part.textContent ?? part).join("") },
];

function showList() {
  const requests = overview[$("order").value];
  fill($("requests"), REQUEST_COLUMNS, showsAll ? requests : requests.slice(0, FIRST_REQUESTS));
  $("more-requests").hidden = requests.length <= FIRST_REQUESTS;
  $("more-requests").textContent = showsAll ? "Show fewer" : `Show ${requests.length}`;
}

export function showRequests(received) {
  overview = received;
  $("waits-card").hidden = !overview.requests.waits.length;
  fill($("waits"), WAIT_COLUMNS, overview.requests.waits);
  for (const part of document.querySelectorAll(".proxied")) part.hidden = !overview.latest.length;
  if (!overview.latest.length) return;
  showFigures(overview.requests);
  showCharts(overview.requests);
  showErrors(overview.requests);
  showCauses(overview.requests);
  fill($("keys"), KEY_COLUMNS, overview.requests.keys);
  // A row must not change while the user is about to open it.
  const isPointedAt = matchMedia("(hover: hover)").matches && $("requests").matches(":hover");
  const isPaused = isPointedAt || $("requests").matches(":has(:focus-visible)");
  $("paused").hidden = !isPaused;
  if (!isPaused) showList();
}

const CANDIDATE_COLUMNS = [
  { name: "Candidate", cell: ({ replica, isChosen }) => (isChosen ? `${replica} (chosen)` : replica) },
  { name: "Cached tokens", isNumber: true, cell: (candidate) => whole(candidate.cached_tokens) },
  { name: "Queued tokens", isNumber: true, cell: (candidate) => whole(candidate.queued_tokens) },
  { name: "Cost", isNumber: true, cell: (candidate) => whole(candidate.cost) },
];

function timeline(record) {
  const request = { ...record, engine_us: record.engine_us - record.prefill_us };
  const items = [];
  let start = 0;
  for (const [field, name] of Object.entries(PHASES)) {
    const fraction = request[field] / request.duration_us;
    if (fraction) items.push(element("li", {}, span(name), bar(fraction, Math.min(start, 0.99)), span(latency(request[field]))));
    start += fraction;
  }
  return items;
}

function facts(request) {
  const kinds = ["prompt", "predicted", "cached", "output"].filter((kind) => typeof request[`${kind}_tokens`] === "number");
  const isEstimated = { prompt: request.is_prompt_estimated, predicted: request.is_prediction_estimated, output: request.is_output_estimated };
  const computed = ({ tokens, cause, detail }) => `${CAUSES[cause] ?? cause}: ${whole(tokens)}${detail ? ` (${detail})` : ""}`;
  const all = [
    ["Call", `${request.is_reported ? "Choose for" : request.method} ${request.path} at ${request.node}, ${clock(request.start_us / 1e6)}`],
    ["Status", request.status],
    ["Error", request.error],
    ["Key", request.key],
    ["User agent", request.user_agent],
    ["Session", request.session],
    ["Tenant", request.tenant],
    ["Pool", request.pool],
    ["Model", request.model],
    ["Prefill engine", request.prefill_engine],
    ["Engine", request.engine],
    ["Pulled from", request.pull_source && `${request.pull_source} (${whole(request.pulled_tokens)} tokens)`],
    ["Failed pull from", request.failed_pull_source],
    ["Routing", request.routing],
    ["Reason", request.reason],
    ["Failed on", request.failures?.map(({ engine, status }) => `${engine} (${status ?? "no response"})`).join("\n")],
    ["Waited", Object.entries(request.waits ?? {}).map(([cause, us]) => `${WAITS[cause] ?? cause}: ${latency(us)}`).join("\n")],
    ["Tokens", kinds.map((kind) => `${whole(request[`${kind}_tokens`])} ${kind}${isEstimated[kind] ? " (estimate)" : ""}`).join(", ")],
    ["Computed", request.computed?.map(computed).join("\n")],
  ];
  return all.filter(([, value]) => value).flatMap(([name, value]) => [element("dt", {}, name), element("dd", {}, value)]);
}

/** Shows one request in a dialog, which refreshes leave alone. */
export function openRequest(request) {
  const candidates = request.candidates ?? [];
  update("request-title", `Request ${request.id}`);
  update("request-explanation", ...prose(request.explanation));
  update("timeline", ...timeline(request));
  update("facts", ...facts(request));
  $("choice").hidden = !candidates.length;
  fill($("candidates"), CANDIDATE_COLUMNS, candidates.map((candidate, i) => ({ ...candidate, isChosen: i === 0 })));
  $("request").showModal();
}

$("requests").onclick = ({ target }) => {
  if (target.matches("button")) openRequest(target.closest("tr").item);
};
$("count").onclick = ({ target }) => {
  if (!target.matches("button")) return;
  $("order").value = "failed";
  showList();
  $("order").focus();
  $("requests").scrollIntoView({ block: "center" });
};
$("close").onclick = () => $("request").close();
$("order").onchange = showList;
$("more-requests").onclick = () => {
  showsAll = !showsAll;
  showList();
};
