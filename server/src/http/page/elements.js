// Formats, elements and tables. Names come from clients of the node, so they are only ever inserted as text.

export const $ = (id) => document.getElementById(id);
export const compact = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 1 });

export function element(tag, properties, ...children) {
  const created = Object.assign(document.createElement(tag), properties);
  created.append(...children);
  return created;
}

/** Nodes of a text in which commands are between backticks. Other backticks belong to names, and stay. */
export const prose = (text) => text.split(/`((?:prefixd|df) [^`]*)`/).map((part, i) => (i % 2 ? element("code", {}, part) : part));

export const known = (value, format) => (value === null || value === undefined ? "–" : format(value));
export const percent = (fraction) => `${Math.round(fraction * 100)}%`;
export const plural = (n, noun) => `${compact.format(n)} ${noun}${n === 1 ? "" : "s"}`;

export const whole = (n) => n.toLocaleString("en");
export const share = (part, all) => (all ? part / all : null);
export const clock = (seconds) => new Date(seconds * 1000).toLocaleTimeString("en-GB");
export const capitalized = (text) => text.charAt(0).toUpperCase() + text.slice(1);

export function latency(us) {
  if (us >= 1e6) return `${Number((us / 1e6).toPrecision(3))} s`;
  return `${Number((us / 1e3).toFixed(us < 1e4 ? 1 : 0))} ms`;
}

/** Replaces the children of an element only if they differ, so that selected text stays. */
export function update(id, ...children) {
  if (element("div", {}, ...children).innerHTML !== $(id).innerHTML) $(id).replaceChildren(...children);
}

export function bytes(n) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(n, 1)) / 10));
  return `${(n / 1024 ** power).toFixed(power > 2 ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

export function duration(seconds) {
  if (seconds < 120) return `${Math.round(seconds)} s`;
  return seconds < 7200 ? `${Math.round(seconds / 60)} min` : `${Math.round(seconds / 3600)} h`;
}

export function bar(fraction, start = 0) {
  const filled = element("i");
  filled.style.marginLeft = percent(start);
  filled.style.width = percent(Math.min(1, Math.max(0, fraction)));
  return element("span", { className: "bar", ariaHidden: "true" }, filled);
}

/** Content of a cell: a text, or an object with `text` and optionally `note`, `state`, `bar` and `isButton`. */
function content(cell) {
  if (typeof cell !== "object") return [String(cell)];
  const parts = [cell.state ? element("span", { className: `state ${cell.state}` }, cell.text) : cell.text];
  if (cell.isButton) parts[0] = element("button", { type: "button", className: "link" }, cell.text);
  if (cell.note) parts.push(element("small", {}, cell.note));
  if (cell.bar !== undefined) parts.push(bar(cell.bar));
  return parts;
}

/** Shows rows in a table. Changes only the cells that differ, so that selected text and the focus stay. */
export function fill(table, columns, rows) {
  if (table.columns !== columns) {
    const header = element("tr", { role: "row" });
    table.columns = columns;
    table.replaceChildren(element("thead", { role: "rowgroup" }, header), element("tbody", { role: "rowgroup" }));
    for (const { name, isNumber } of columns) {
      header.append(element("th", { scope: "col", role: "columnheader", className: isNumber ? "number" : "" }, name));
    }
  }
  const body = table.tBodies[0];
  rows.forEach((row, y) => {
    const tr = body.rows[y] ?? body.appendChild(element("tr", { role: "row" }));
    tr.item = row;
    columns.forEach(({ name, isNumber, cell }, x) => {
      const properties = x ? { role: "cell", className: isNumber ? "number" : "" } : { role: "rowheader", scope: "row" };
      const td = tr.cells[x] ?? tr.appendChild(element(x ? "td" : "th", properties));
      const shown = cell(row);
      const key = JSON.stringify(shown);
      if (td.shown === key) return;
      td.shown = key;
      td.dataset.label = name;
      td.classList.toggle("unknown", shown === "–");
      td.replaceChildren(...content(shown));
    });
  });
  while (body.rows.length > rows.length) body.deleteRow(-1);
}
