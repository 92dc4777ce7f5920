// The methods that take the most time in the whole cluster.  The section is hidden until a program has reported a call.

import { Gone, Refused, get } from "./api.js";
import { byId, count, duration, make, milliseconds, reconcile, say, sayOrEmpty, set } from "./dom.js";

const ASK_EVERY_MS = 5000; // The server has to ask all others, and programs report only this often.
const FIRST_ROWS = 5;
const NO_REPORT = { methods: [], missing: [] };

const table = byId("methods-table");
const more = byId("methods-more");
let latest = { dueAt: 0, report: NO_REPORT };
let showsAll = false;

/** Ask for the figures if they are due. */
export async function refreshMethods() {
  const into = latest;
  if (document.hidden || performance.now() < into.dueAt) return;
  into.dueAt = performance.now() + ASK_EVERY_MS;
  try {
    into.report = await get("v1/methods", { timeout: 2.5 });
    into.error = "";
  } catch (error) {
    if (!(error instanceof Gone || error instanceof Refused)) throw error;
    into.error = "These figures could not be updated.";
  }
  show();
}

/** Drop the figures, and any that are on their way, because the next token may have other rights. */
export function forgetMethods() {
  latest = { dueAt: 0, report: NO_REPORT };
  show();
}

function show() {
  const { methods, missing } = latest.report;
  byId("methods-panel").hidden = !methods.length;
  // A hot row and a slow call matter even if their methods take little time in all.
  const worstBy = (figure) => methods.reduce((worst, one) => (figure(one) > figure(worst) ? one : worst), methods[0]);
  const notable = [worstBy((one) => one.lost_commits), worstBy((one) => one.total_s / one.calls)];
  const shown = methods.filter((one, place) => showsAll || place < FIRST_ROWS || notable.includes(one));
  reconcile(table.tBodies[0], shown, { key: (one) => JSON.stringify([one.class, one.method]), build, update });
  more.hidden = !showsAll && shown.length === methods.length;
  say(more, showsAll ? "Show fewer" : `Show all ${count(methods.length)}`);
  set(more, "aria-expanded", String(showsAll));
  const notes = missing.map(({ name, why }) => `${name} is not included, because it ${why}.`);
  say(byId("methods-said"), latest.error || notes.join(" ") || "in all programs, since the servers started");
}

function build() {
  const row = make("tr");
  for (const head of table.tHead.rows[0].cells) {
    const cell = make(head.cellIndex ? "td" : "th", head.className);
    if (!head.cellIndex) cell.scope = "row";
    row.append(cell);
  }
  row.cells[0].append(make("span"), " ", make("span", "quiet wide"));
  return row;
}

function update(row, one) {
  const [name, ...cells] = row.cells;
  say(name.children[0], one.method || "(others)");
  sayOrEmpty(name.children[1], one.class);
  const times = [one.total_s, one.total_s / one.calls, one.p99_s].map(time);
  const counts = [one.calls, one.errors, one.rows_read, one.rows_written, one.fetches, one.lost_commits].map(count);
  [...times, ...counts, one.contested].forEach((text, column) => say(cells[column], text));
  set(cells.at(-2), "data-some", one.lost_commits ? "yes" : "no");
}

const time = (seconds) => (seconds === null || seconds >= 60 ? duration(seconds) : milliseconds(seconds * 1000));

more.addEventListener("click", () => {
  showsAll = !showsAll;
  show();
});
