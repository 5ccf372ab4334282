// The router's part of the overview page. The page of the index service loads this module, and calls its exports.

import { $, capitalized, compact, known } from "../elements.js";
import { showComparison } from "./comparison.js";

const sections = document.createElement("template");
const response = await fetch("extension/sections.html");
if (!response.ok) throw new Error(`The sections have the status ${response.status}.`);
sections.innerHTML = await response.text();
for (const section of [...sections.content.children]) {
  section.hidden = section.matches(".proxied, #comparison");
  $(section.dataset.before).before(section);
}
// This module needs the sections when it is loaded.
const { errorCell, heldRequests, openRequest, showRequests } = await import("./requests.js");

const REQUEST_COLUMNS = [
  { name: "Requests", isNumber: true, key: (engine) => engine.requests, cell: (engine) => compact.format(engine.requests ?? 0) },
  { name: "Errors", isNumber: true, key: (engine) => engine.errors, cell: errorCell },
];

const ROLE_COLUMN = { name: "Role", key: (engine) => engine.role ?? "", cell: (engine) => known(engine.role, String) };

/** The lists of columns that were used so far. A table is only rebuilt if it gets another list. */
const columnLists = new Map();

/** Adds the requests if there have been any, and the role if an engine has one. */
export function engineColumns(overview, indexColumns) {
  const hasRequests = overview.latest.length > 0;
  const hasRoles = overview.engines.some(({ role }) => role && role !== "both");
  const key = `${hasRequests} ${hasRoles}`;
  if (!columnLists.has(key)) {
    const columns = [...indexColumns];
    if (hasRequests) columns.splice(3, 0, ...REQUEST_COLUMNS);
    if (hasRoles) columns.splice(2, 0, ROLE_COLUMN);
    columnLists.set(key, columns);
  }
  return columnLists.get(key);
}

/** A sentence for the summary of the engines, whose queues lack the requests that the nodes hold. */
export function engineNote(overview) {
  const held = heldRequests(overview.requests);
  return held ? ` Waiting in prefixd: ${compact.format(held)}.` : "";
}

/** True if clients use the proxy, and no gateway makes lookups. */
export const hasOnlyOwnTraffic = (overview) => overview.latest.length > 0 && !overview.has_lookups;

/** The query of GET overview. */
export const query = () => `?window=${$("window").value}`;

export function show(overview) {
  showRequests(overview);
  showComparison(overview.comparison);
  // The requests come before the index.
  const next = overview.latest.length ? $("explain") : $("proxy");
  if ($("index").nextElementSibling !== next) next.before($("index"));
}

/** Connects the forms to the page. `call` sends a request to the node, and `refresh` reads the overview again. */
export function connect(call, refresh) {
  $("find").onsubmit = async (event) => {
    event.preventDefault();
    $("find-error").textContent = "";
    const id = $("request-id").value.trim();
    try {
      if (!id) throw new Error("Enter the id of a request.");
      openRequest(await call(`requests?${new URLSearchParams({ id })}`));
    } catch (error) {
      $("find-error").textContent = capitalized(error.message);
    }
  };
  $("window").onchange = refresh;
}
