// Overview of a cluster. Reads GET overview every few seconds and explains lookups with POST explain.
// Names come from clients of the node, so they are only ever inserted as text.

import { showIndex } from "./index.js";
import { $, clock, compact, duration, element, fill, known, percent, plural, prose, update, whole } from "./elements.js";

const REFRESH_MS = 2000;
/** A hidden tab still shows the status in its title. */
const HIDDEN_REFRESH_MS = 10000;
const MAX_TOKEN_ID = 2 ** 32 - 1;
const TIMEOUT_MS = 10000;
/** Engines that are shown until the user wants more. */
const FIRST_ENGINES = 12;
/** Engines that are shown at most, so that the page stays fast. */
const MOST_ENGINES = 500;
const SIGNS = {
  ok: "ok",
  degraded: "warning",
  no_hints: "warning",
  not_ready: "warning",
  writes_down: "bad",
  failing: "bad",
};

const byName = new Intl.Collator("en", { numeric: true });

let overview;
/** When `overview` was received, in seconds. */
let receivedAt;
/** The module with the part of the node's extension, once it is loaded. */
let extension;
/** True if that module didn't load. */
let hasExtensionFailed = false;
let showsAll = false;
let sorting = { column: null, direction: 1 };
/** Counts the changes of Explain's question, so that a late answer to an earlier question is dropped. */
let question = 0;

const STATE_SIGNS = { active: "ok", silent: "bad" };

const ENGINE_COLUMNS = [
  { name: "Engine", key: (engine) => engine.replica, cell: (engine) => ({ text: engine.replica, note: engine.address.endsWith(engine.replica) ? "" : engine.address }) },
  { name: "Model", key: (engine) => engine.model, cell: (engine) => ({ text: engine.model, note: engine.tenant }) },
  {
    name: "State",
    key: (engine) => engine.state,
    cell: ({ state, problem, note }) => ({ text: state, state: problem ? "bad" : STATE_SIGNS[state], note: problem ?? note }),
  },
  { name: "Running", isNumber: true, key: (engine) => engine.running, cell: (engine) => known(engine.running, compact.format) },
  { name: "Waiting", isNumber: true, key: (engine) => engine.waiting, cell: (engine) => known(engine.waiting, compact.format) },
  {
    name: "KV cache",
    isNumber: true,
    key: (engine) => engine.kv_usage,
    cell: ({ kv_usage }) => (kv_usage === null ? "–" : { text: percent(kv_usage), bar: kv_usage }),
  },
  { name: "Hit rate", isNumber: true, key: (engine) => engine.hit_rate, cell: (engine) => known(engine.hit_rate, percent) },
  { name: "Blocks", isNumber: true, key: (engine) => engine.blocks, cell: (engine) => compact.format(engine.blocks) },
  { name: "Report", isNumber: true, key: (engine) => engine.last_report_s, cell: (engine) => known(engine.last_report_s, (s) => `${duration(s)} ago`) },
];

/** Counts the engines by state, as in "3 active, 1 silent". */
function stateCounts(engines) {
  const states = [...new Set(engines.map((engine) => engine.state))].sort();
  return states.map((state) => `${engines.filter((engine) => engine.state === state).length} ${state}`).join(", ");
}

/** Engines in the order of the chosen column; without one, in the node's order, which has failing engines first. */
function sorted(engines) {
  const { column, direction } = sorting;
  if (!column) return engines;
  const { key } = column;
  const compare = (a, b) => (typeof a === "string" ? byName.compare(a, b) : (a ?? -1) - (b ?? -1));
  return engines.toSorted((a, b) => direction * compare(key(a), key(b)) || byName.compare(a.replica, b.replica));
}

function showEngines() {
  const count = overview.engine_count;
  const engines = overview.engines;
  const columns = extension?.engineColumns(overview, ENGINE_COLUMNS) ?? ENGINE_COLUMNS;
  const sum = (field) => compact.format(engines.reduce((total, engine) => total + (engine[field] ?? 0), 0));
  const unlisted = count > engines.length ? `, and ${count - engines.length} more that aren't listed` : "";
  const isLoadKnown = engines.some((engine) => engine.running !== null);
  const load = isLoadKnown ? ` Requests in the engines: ${sum("running")} running, ${sum("waiting")} waiting.` : "";
  const note = extension?.engineNote(overview) ?? "";
  $("engines-summary").textContent = engines.length ? `${stateCounts(engines)}${unlisted}.${load}${note}` : "None yet";
  $("explain").hidden = !engines.some((engine) => engine.hash_scheme) || Boolean(extension?.hasOnlyOwnTraffic(overview));
  const words = $("filter").value.toLowerCase().split(/\s+/);
  const text = (engine) => [engine.replica, engine.model, engine.tenant, engine.address, engine.role, engine.state, engine.problem].join(" ").toLowerCase();
  const found = sorted(engines.filter((engine) => words.every((word) => text(engine).includes(word))));
  const limit = showsAll ? MOST_ENGINES : FIRST_ENGINES;
  $("engines").hidden = !found.length;
  $("no-match").hidden = found.length > 0 || !engines.length;
  const isFilterInUse = $("filter").value !== "" || document.activeElement === $("filter");
  $("filter-label").hidden = engines.length <= FIRST_ENGINES && !isFilterInUse;
  fill($("engines"), columns, found.slice(0, limit));
  const header = $("engines").tHead.rows[0];
  [...header.cells].forEach((th, position) => {
    const column = columns[position];
    if (!th.querySelector("button")) {
      const sort = () => {
        sorting = { column, direction: sorting.column === column ? -sorting.direction : column.isNumber ? -1 : 1 };
        showEngines();
      };
      th.replaceChildren(element("button", { type: "button", onclick: sort }, th.textContent));
    }
    th.ariaSort = column !== sorting.column ? "none" : sorting.direction > 0 ? "ascending" : "descending";
  });
  $("more").hidden = found.length <= FIRST_ENGINES;
  const all = found.length > MOST_ENGINES ? `the first ${MOST_ENGINES} of ${found.length}` : `all ${found.length}`;
  $("more").textContent = showsAll ? "Show fewer" : `Show ${all}`;
}

function showEvents(events) {
  const item = ({ time_s, text, is_problem }) => {
    const date = new Date(time_s * 1000);
    const isToday = date.toDateString() === new Date().toDateString();
    const time = isToday ? clock(time_s) : date.toLocaleDateString("en", { month: "short", day: "numeric" });
    return element("li", {}, element("time", { title: date.toString() }, time), element("span", { className: is_problem ? "state warning" : "" }, text));
  };
  update("events", ...events.map(item));
}

function findingItem({ severity, headline, problem, fix, nodes }) {
  const reportedBy = nodes.length > 0 ? ` (reported by ${nodes.join(", ")})` : "";
  const text = (fix ? `${problem}; ${fix}` : problem) + reportedBy;
  const label = element("span", { className: `state ${SIGNS[severity]}` }, `${headline}:`);
  return element("li", {}, label, " ", ...prose(text));
}

/** Shows the status summary, and below it the findings that it doesn't describe. */
function showSummary({ level, title, summary, next_step: step }, furtherFindings = []) {
  update("findings", ...furtherFindings.map(findingItem));
  $("verdict").className = `verdict ${SIGNS[level] ?? ""}`;
  // Screen readers announce each change of these texts.
  const texts = { title, summary, "next-step": step };
  for (const [id, text] of Object.entries(texts)) {
    update(id, ...prose(text));
  }
  document.title = `${title} – prefixd`;
}

function showScopes(engines) {
  const scopes = new Map(engines.map(({ tenant, model, hash_scheme }) => [JSON.stringify([tenant, model, hash_scheme]), `${tenant} / ${model}`]));
  const options = [...scopes].sort((a, b) => byName.compare(a[1], b[1]));
  const key = JSON.stringify(options);
  if ($("scope").shown === key) return;
  const chosen = $("scope").value;
  $("scope").shown = key;
  $("scope").replaceChildren(...options.map(([value, text]) => element("option", { value }, text)));
  if (scopes.has(chosen)) $("scope").value = chosen;
  else clearAnswer();
}

/** Without a tokenizer, only token ids can be explained. */
function showInputKinds({ can_tokenize: canTokenize }) {
  for (const option of $("kind").options) option.disabled = !canTokenize && option.value !== "tokens";
  if (canTokenize) return;
  $("kind").value = "tokens";
  $("prompt").placeholder = "The token ids from the engine's /tokenize, such as 9906, 11, 1917";
}

function show(received) {
  overview = received;
  receivedAt = Date.now() / 1000;
  $("overview").hidden = false;
  $("overview").classList.remove("stale");
  $("sign-in").hidden = true;
  $("updated").textContent = `${overview.node}, release ${overview.release}`;
  showSummary(overview.verdict, overview.findings.slice(1));
  update("notices", ...overview.notices.map((notice) => element("p", { className: "card" }, notice)));
  showIndex(overview);
  extension?.show(overview);
  showEvents(overview.events);
  showEngines();
  showScopes(overview.engines);
  showInputKinds(overview);
}

/** Sends a request with the token, if there is one. Returns the response, or throws an error for people. */
async function call(path, options) {
  const token = sessionStorage.getItem("token");
  const headers = token ? { authorization: `Bearer ${token}` } : {};
  const response = await fetch(path, { ...options, headers, cache: "no-store", signal: AbortSignal.timeout(TIMEOUT_MS) });
  if (response.ok) return response.json();
  const error = new Error((await response.text()).trim() || `The node answered with status ${response.status}.`);
  error.status = response.status;
  throw error;
}

function askForToken(error) {
  const hadToken = sessionStorage.getItem("token") !== null;
  sessionStorage.removeItem("token");
  $("overview").hidden = true;
  for (const dialog of document.querySelectorAll("dialog")) dialog.close();
  $("sign-out").hidden = true;
  const summary = "Enter a controller token to view the cluster. The token is stored until you close this tab.";
  showSummary({ level: "", title: "Sign in", summary, next_step: "" });
  if ($("sign-in").hidden) {
    $("sign-in").hidden = false;
    $("token").focus();
  }
  if (hadToken) $("sign-in-error").textContent = error.status === 403 ? "This token is not a controller token." : "The node doesn't know this token.";
}

function showFailure(error) {
  const refusal = error.status === 403 ? "This node refuses the page" : "This node is not ready";
  const [level, title] = error.status ? ["not_ready", refusal] : ["writes_down", "No answer from this node"];
  const summary = error.status ? error.message : "Is the node running, and can this browser reach it?";
  showSummary({ level, title, summary, next_step: overview ? `The figures below are stale, and date from ${clock(receivedAt)}.` : "" });
  $("overview").classList.add("stale");
}

/** A browser never requests a module again that has failed, so a second attempt reloads the page. */
async function loadExtension() {
  if (hasExtensionFailed) return location.reload();
  const loaded = await import("./extension/page.js").catch((error) => {
    hasExtensionFailed = true;
    throw Object.assign(error, { status: 503, message: "A part of the page didn't load. The page tries again." });
  });
  loaded.connect(call, refresh);
  extension = loaded;
}

async function refresh() {
  clearTimeout(refresh.timer);
  try {
    const received = await call(`overview${extension?.query() ?? ""}`);
    if (received.has_extension && !extension) await loadExtension();
    show(received);
  } catch (error) {
    // Without a token, 403 comes from a port that has none, and refuses the page's address.
    if (error.status === 401 || (error.status === 403 && sessionStorage.getItem("token") !== null)) return askForToken(error);
    showFailure(error);
  }
  $("sign-out").hidden = sessionStorage.getItem("token") === null;
  // Another refresh may have ended meanwhile.
  clearTimeout(refresh.timer);
  refresh.timer = setTimeout(refresh, document.hidden ? HIDDEN_REFRESH_MS : REFRESH_MS);
}

const ENDS = { complete: "whole prompt", missing: "not reported", expired: "expired", no_resume_point: "no resume point", stopped: "not counted" };

const MATCH_COLUMNS = [
  { name: "Engine", cell: (match) => match.replica_id },
  { name: "Cached blocks", isNumber: true, cell: (match) => `${match.matched_blocks} of ${match.blocks}` },
  { name: "Tokens", isNumber: true, cell: (match) => match.matched_tokens.toLocaleString("en") },
  { name: "Next block", cell: (match) => ENDS[match.end] ?? match.end },
  { name: "Score", isNumber: true, cell: (match) => match.score.toFixed(1) },
];

function parseTokenIds(text) {
  const items = text.split(/[\s,[\]]+/).filter(Boolean);
  if (!items.length) throw new Error("Enter at least one token id, such as 9906, 11, 1917.");
  const invalid = items.find((item) => !/^\d+$/.test(item) || Number(item) > MAX_TOKEN_ID);
  if (invalid === undefined) return items.map(Number);
  throw new Error(`"${invalid}" is no token id. Enter whole numbers from 0 to ${whole(MAX_TOKEN_ID)}, separated by commas or spaces.`);
}

async function explain() {
  const [tenant_id, model_id, hash_scheme] = JSON.parse($("scope").value || '["", "", ""]');
  const request = { tenant_id, model_id, hash_scheme };
  const [kind, prompt] = [$("kind").value, $("prompt").value];
  if (kind === "tokens") request.token_ids = parseTokenIds(prompt);
  else request.prompt_text = prompt;
  return call(kind === "completion" ? "explain?prompt=completion" : "explain", { method: "POST", body: JSON.stringify(request) });
}

function showAnswer(found) {
  $("answer").replaceChildren(...prose(found.advice));
  $("looked-up").textContent = `${found.reason_code}. Looked up ${plural(found.blocks, "block")} with ${plural(found.tokens, "token")}.`;
  $("matches").hidden = !found.replicas.length;
  fill($("matches"), MATCH_COLUMNS, found.replicas.slice(0, FIRST_ENGINES).map((match) => ({ ...match, blocks: found.blocks })));
}

function clearAnswer() {
  question += 1;
  $("answer").textContent = "";
  $("looked-up").textContent = "";
  $("matches").hidden = true;
}

$("scope").onchange = clearAnswer;
$("kind").onchange = clearAnswer;
$("explain").onsubmit = async (event) => {
  event.preventDefault();
  clearAnswer();
  const asked = question;
  try {
    const found = await explain();
    if (asked === question) showAnswer(found);
  } catch (error) {
    if (asked === question) $("answer").textContent = error.message;
  }
};

$("sign-in").onsubmit = (event) => {
  event.preventDefault();
  // A token that was copied from a chat or a document can have invisible characters.
  const token = $("token").value.replace(/\p{Cf}/gu, "").trim();
  const isAscii = /^[ -~]*$/.test(token);
  $("token").value = "";
  $("sign-in-error").textContent = isAscii ? "" : "This token has a character that isn't ASCII.";
  if (!isAscii) return;
  sessionStorage.setItem("token", token);
  refresh();
};

$("sign-out").onclick = () => {
  sessionStorage.removeItem("token");
  refresh();
};

$("filter").oninput = showEngines;
$("more").onclick = () => {
  showsAll = !showsAll;
  showEngines();
};
document.addEventListener("visibilitychange", refresh);
// A tab that the browser has frozen can't keep its title current.
document.addEventListener("freeze", () => (document.title = "prefixd"));
refresh();
