// What fills the store: the largest tables, as bars against the budget or the quota.

import { Gone, Refused, get } from "./api.js";
import { byId, counted, duration, make, reconcile, say, sayOrEmpty, set, size } from "./dom.js";
import { onShowsData, showsData } from "./privacy.js";

const ASK_EVERY_MS = 5000;
const REFUSED_EVERY_MS = 60_000;
const TIMEOUT_S = 10; // A large store takes a few seconds.
const FRESH_S = 15;
const FIRST_ROWS = 5;
const NOUNS = { table: "row", queue: "item", topic: "message", fields: "value", keys: "key" };

const more = byId("sizes-more");
let latest = { dueAt: 0 }; // With the last `report`, and the `error` of a later request.
let showsAll = false;

/** The last answer of the server, unless a request has failed since. */
export const currentSizes = () => (latest.error ? undefined : latest.report);

/** Ask for the sizes if they are due. */
export async function refreshSizes() {
  const into = latest;
  if (document.hidden || performance.now() < into.dueAt) return;
  into.dueAt = Infinity;
  let pause = ASK_EVERY_MS;
  try {
    into.report = await get("v1/sizes", { timeout: TIMEOUT_S });
    into.error = "";
  } catch (error) {
    if (!(error instanceof Gone || error instanceof Refused)) throw error;
    into.error = "The sizes could not be updated.";
    if (error.status < 503 && error.status !== 429) {
      Object.assign(into, { report: undefined, error: error.message });
      pause = REFUSED_EVERY_MS;
    }
  }
  into.dueAt = performance.now() + pause;
  show();
}

/** Drop the sizes, and any that are on their way, because the next token may have other rights. */
export function forgetSizes() {
  latest = { dueAt: 0 };
  show();
}

function show() {
  const { report, error } = latest;
  const tables = report ? visibleTables(report.tables) : [];
  reconcile(byId("sizes-table").tBodies[0], report ? linesOf(report, tables) : [{ id: "all", name: "All data" }], {
    key: (line) => line.id,
    build,
    update: (row, line) => update(row, line, report?.limit_bytes || report?.total_bytes),
  });
  more.hidden = tables.length <= FIRST_ROWS;
  say(more, showsAll ? "Show fewer" : "Show more");
  set(more, "aria-expanded", String(showsAll));
  say(byId("sizes-said"), error || (report && caption(report)));
}

function caption({ limit, limit_bytes, age_s }) {
  const scale = limit ? `the ${limit} of ${size(limit_bytes)}` : "the total";
  return `estimates, against ${scale}${age_s > FRESH_S ? `, made ${duration(age_s)} ago` : ""}`;
}

/** The first segment of a plain key is a part of that key, so plain keys share one line while keys are hidden. */
function visibleTables(tables) {
  const plain = tables.filter((one) => one.kind === "keys");
  if (showsData() || !plain.length) return tables;
  const together = { kind: "keys", class: "", name: "Plain keys", rows: sum(plain, "rows"), bytes: sum(plain, "bytes") };
  return [...tables.filter((one) => one.kind !== "keys"), together].sort((one, other) => other.bytes - one.bytes);
}

const sum = (tables, figure) => tables.reduce((total, one) => total + one[figure], 0);

/** The first line is the total, and the other lines add up to it. */
function linesOf(report, tables) {
  const shown = showsAll ? tables : tables.slice(0, FIRST_ROWS);
  const lines = shown.map(lineOf);
  if (report.hidden_bytes) lines.push({ id: "hidden", name: "Hidden by your rights", bytes: report.hidden_bytes });
  const rest = report.other_bytes + sum(tables.slice(shown.length), "bytes");
  const holds = `${shown.length < tables.length ? "smaller tables, " : ""}keys without a slash, and leases`;
  if (rest) lines.push({ id: "rest", name: "Everything else", holds, bytes: rest });
  return [{ id: "all", name: "All data", bytes: report.total_bytes }, ...lines];
}

const lineOf = (table) => ({
  id: JSON.stringify([table.kind, table.class, table.name]),
  name: table.kind === "keys" ? table.name : `${table.class}${table.name ? `.${table.name}` : " (plain fields)"}`,
  holds: counted(table.rows, NOUNS[table.kind]) + (table.index_bytes ? `, ${size(table.index_bytes)} in indexes` : ""),
  bytes: table.bytes,
});

function build() {
  const row = make("tr");
  row.append(make("th"), make("td", "quiet wide"), make("td", "bar"), make("td", "num"), make("td", "num quiet"));
  row.cells[0].scope = "row";
  return row;
}

function update({ cells: [name, holds, bar, bytes, percent] }, line, scale) {
  const share = scale ? (100 * line.bytes) / scale : 0;
  say(name, line.name);
  sayOrEmpty(holds, line.holds);
  bar.style.setProperty("--share", share ? `max(2px, ${Math.min(share, 100).toFixed(2)}%)` : "0%");
  say(bytes, line.bytes === undefined ? null : size(line.bytes));
  say(percent, !scale ? null : share > 0 && share < 1 ? "<1%" : `${Math.floor(share)}%`);
}

more.addEventListener("click", () => {
  showsAll = !showsAll;
  show();
});
onShowsData(show);
show();
