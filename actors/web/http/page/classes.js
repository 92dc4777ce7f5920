// Browsing replicated classes: their instances, an instance's fields, and the rows of a table or a queue.

import { Gone, Refused, get } from "./api.js";
import { NONE, byId, count, counted, duration, make, readable, reconcile, say, sayOrEmpty, set, size } from "./dom.js";
import { onShowsData, queueNames, showsData } from "./privacy.js";

const ROOT = "replicated/";
const PERIOD_MS = 2_000;
const SIZES_TIMEOUT_S = 10; // A large class takes a few seconds.
const FRESH_S = 15;
const LARGEST_MAX = 50;
const VALUE_CHARS_MAX = 200_000;
const INDENT_MAX = 20;
const STATES = ["ready", "delayed", "claimed", "failed"];
const LEFT = { delayed: "Ready in", claimed: "Claim ends in" };
const TOP = { view: "classes", name: "All", prefix: ROOT };

const find = byId("find");
const turns = { first: byId("data-first"), previous: byId("data-previous"), next: byId("data-next"), last: byId("data-last") };

let trail = [TOP]; // From all classes to what is shown.  Each step has `at`, the parameters of its page.
let shownTrail = trail; // It lags while a step loads, so that a second click does not go two steps.
let page = null;
let chosen = null; // The row whose whole value is shown.
let asked = 0; // Counts loads: of answers that overtake each other only the last one's is shown.
let sizes = new Map(); // The bytes of the instances on the last page that was measured, by their prefixes.
let measuring = null; // The page whose sizes are on their way.
let isInSight = false;
let isRefused = false; // Asking again would not help: the server has no store, or the token no right.

const here = () => trail.at(-1);
const isConcealed = (step) => step !== TOP && !showsData();

/** Load the classes, and what is shown again and again while it is looked at. */
export function startClasses() {
  turns.first.addEventListener("click", () => turn({}));
  turns.previous.addEventListener("click", () => turn({ start: page.previous, reverse: true }));
  turns.next.addEventListener("click", () => turn({ start: page.next }));
  turns.last.addEventListener("click", () => turn({ reverse: true }));
  byId("data-order").addEventListener("click", () => turn(here().at?.isBySize ? undefined : { isBySize: true }));
  byId("find-form").addEventListener("submit", (event) => {
    event.preventDefault();
    turn(find.value ? { find: find.value } : {});
  });
  new IntersectionObserver((entries) => {
    isInSight = entries.at(-1).isIntersecting;
  }).observe(byId("classes-panel"));
  onShowsData(() => {
    if (showsData()) {
      void load(true);
      return;
    }
    // The server may never answer, so the data has to go before the classes are loaded.
    go([TOP]);
    show(TOP, { items: [] }, null, true);
    sayOrEmpty(byId("data-said"), "");
  });
  void poll();
}

/** Load again, when the server is back or has got a token. */
export function reloadClasses() {
  void load();
}

/** Take instances and their data off the screen, also those that are on their way, and say why. */
export function forgetClasses(why) {
  asked += 1;
  trail = [TOP];
  chosen = null;
  sizes = new Map();
  measuring = null;
  find.value = "";
  show(TOP, { items: [] }, null, true);
  sayOrEmpty(byId("data-said"), why);
}

async function poll() {
  await load();
  for (;;) {
    await new Promise((resolve) => setTimeout(resolve, PERIOD_MS));
    if (isInSight && !isRefused && !document.hidden && byId("pause").ariaPressed !== "true") await load();
  }
}

function go(steps) {
  trail = steps;
  chosen = null;
  find.value = "";
  void load(true);
}

function turn(at) {
  here().at = at;
  void load(true);
}

async function load(isMoved = false) {
  asked += 1;
  const mine = asked;
  const step = here();
  isRefused = false;
  if (isConcealed(step)) {
    show(step, { items: [] }, null, isMoved);
    return;
  }
  const isNames = step.view === "classes" || step.view === "instances";
  if (isMoved && step.at?.isBySize) sayOrEmpty(byId("data-said"), "Measuring the instances…");
  try {
    const [answer, queues] = await Promise.all([
      step.at?.isBySize ? largestOf(step) : get(`v1/replicated/${isNames ? "names" : step.view}`, { prefix: step.prefix, ...step.at }),
      isNames ? get("v1/replicated/queues", { prefix: step.prefix }) : null,
    ]);
    if (mine !== asked) return;
    show(step, answer, queues, isMoved);
    if (step.view === "instances" && !step.at?.isBySize) void measure(answer.items);
  } catch (error) {
    if (mine !== asked || error instanceof Gone) return;
    if (!(error instanceof Refused)) throw error;
    isRefused = error.status < 503 && error.status !== 429;
    // What a lost right has shown must not stay.  After another error the last answer does.
    const isDenied = error.status === 401 || error.status === 403;
    if (isDenied || (isMoved && shownTrail !== trail)) {
      chosen = null;
      show(step, { items: [] }, null, isMoved);
    }
    sayOrEmpty(byId("data-said"), error.status === 403 && step === TOP ? "Your rights cover no replicated class." : error.message);
  }
}

const sizesBetween = (first, last) => get("v1/sizes/instances", { first, last, timeout: SIZES_TIMEOUT_S });

/** The largest instances of a class, in the form of a page of names. */
async function largestOf({ prefix }) {
  const { instances, age_s } = await sizesBetween(prefix, prefix);
  return { items: instances.map((one) => ({ ...one, name: one.instance })), age_s };
}

/** Add the sizes to a page of instances.  The names do not wait for them, because they take longer. */
async function measure(instances) {
  if (!instances.length) return;
  const bounds = [instances[0].prefix, instances.at(-1).prefix];
  if (String(measuring) === String(bounds)) return;
  measuring = bounds;
  let measured = [];
  try {
    measured = (await sizesBetween(...bounds)).instances;
  } catch (error) {
    if (!(error instanceof Gone || error instanceof Refused)) throw error;
  }
  if (measuring !== bounds) return;
  measuring = null;
  sizes = new Map(measured.map((one) => [one.prefix, one.bytes]));
  if (shownTrail.at(-1).view === "instances") showNames(shownTrail.at(-1), page.items);
}

function show(step, answer, queues, isMoved) {
  page = answer;
  shownTrail = trail;
  const hadFocus = byId("classes-panel").contains(document.activeElement);
  const isNames = step.view === "classes" || step.view === "instances";
  const isEmpty = !answer.items.length;
  showTrail();
  byId("data-reveal").hidden = step === TOP;
  set(byId("data-body"), "data-view", step.view);
  byId("data-body").hidden = isEmpty && !step.at;
  byId("names-table").hidden = !isNames;
  byId("fields-table").hidden = step.view !== "fields";
  byId("rows-table").hidden = step.view !== "rows";
  byId("queues").hidden = !queues;
  byId("row").hidden = isNames;
  showNames(step, isNames ? answer.items : []);
  showQueues(queues ?? { items: [] });
  showFields(step.view === "fields" ? answer.items : []);
  showRows(step, step.view === "rows" ? answer.items : []);
  showTurns(step, answer);
  sayOrEmpty(byId("data-said"), summary(step, answer));
  void showChosen();
  if (isMoved) byId("data-list").scrollTop = 0;
  // What had the focus may be gone or switched off.
  const focus = document.activeElement;
  if (hadFocus && (focus === document.body || focus.disabled || focus.hidden)) byId("classes").focus({ preventScroll: true });
}

function summary(step, answer) {
  if (isConcealed(step)) return "Instances and their data are hidden.";
  const shown = answer.items.length;
  if (step.view === "rows") {
    const noun = step.state ? "item" : step.kind === "topic" ? "message" : "row";
    if (answer.found === false) return `No row has the key “${step.at.find}”.${shown ? " These keys come after it." : ""}`;
    if (!shown) return answer.total ? `Nothing from here on, of ${counted(answer.total, noun)}` : `No ${noun}s`;
    if (shown === answer.total) return counted(shown, noun);
    return `${count(answer.before + 1)} to ${count(answer.before + shown)} of ${counted(answer.total, noun)}`;
  }
  if (step.at?.isBySize) {
    const which = shown === LARGEST_MAX ? `The ${shown} largest instances` : `${counted(shown, "instance")}, the largest first`;
    return answer.age_s > FRESH_S ? `${which}, measured ${duration(answer.age_s)} ago` : which;
  }
  if (step.at?.find && answer.items[0]?.name !== step.at.find) {
    return `No ${step === TOP ? "class" : "instance"} is named “${step.at.find}”.${shown ? " These names come after it." : ""}`;
  }
  if (!shown && step.at) return "Nothing from here on";
  if (!shown) return step === TOP ? "None has stored anything yet." : "Nothing is stored here.";
  const many = step === TOP ? `${count(shown)} ${shown === 1 ? "class" : "classes"}` : counted(shown, step.view.slice(0, -1));
  return answer.next ? `${many}, and more` : many;
}

function showTrail() {
  byId("trail").hidden = trail.length === 1;
  reconcile(byId("trail"), trail, {
    key: (step) => step.prefix,
    build: (step) => {
      const item = make("span");
      item.append(link("", () => go(trail.slice(0, trail.findIndex((one) => one.prefix === step.prefix) + 1))));
      return item;
    },
    update: (item, step) => {
      say(item.firstElementChild, step.view === "fields" && !showsData() ? "…" : step.name);
      item.firstElementChild.disabled = step === here();
    },
  });
}

function showTurns(step, answer) {
  const isPaged = step.view !== "fields" && Boolean(answer.next || answer.previous || step.at?.find);
  byId("data-turn").hidden = !isPaged;
  const isBySize = Boolean(step.at?.isBySize);
  byId("find-form").hidden = !(isPaged || isBySize) || Boolean(step.state) || step.kind === "topic";
  byId("data-order").hidden = step.view !== "instances" || isConcealed(step);
  say(byId("data-order"), isBySize ? "Sort by name" : "Largest first");
  sayOrEmpty(byId("find-label"), step.view === "rows" ? "Go to key" : "Go to name");
  turns.first.disabled = turns.previous.disabled = !answer.previous;
  turns.next.disabled = turns.last.disabled = !answer.next;
}

function link(text, onClick) {
  const button = make("button", "link", text);
  button.type = "button";
  button.addEventListener("click", onClick);
  return button;
}

/** A row of a table: its head, and a cell of each class. */
function line(head, ...classes) {
  const row = make("tr");
  const cell = make("th", "mono");
  cell.scope = "row";
  cell.append(head);
  row.append(cell, ...classes.map((name) => make("td", name)));
  return row;
}

// --- classes and instances ---

function showNames(step, names) {
  sayOrEmpty(byId("names-title"), step === TOP ? "Class" : "Instance");
  byId("names-size").hidden = step === TOP;
  const view = step === TOP ? "instances" : "fields";
  reconcile(byId("names-table").tBodies[0], names, {
    key: (one) => one.prefix,
    build: ({ name, prefix }) => line(link(name, () => go([...shownTrail, { view, name, prefix }])), "num", "num"),
    update: (row, one) => {
      const bytes = one.bytes ?? sizes.get(one.prefix);
      say(row.cells[1], count(one.keys));
      say(row.cells[2], bytes === undefined ? null : size(bytes));
      row.cells[2].hidden = step === TOP;
    },
  });
}

// --- queues ---

/** The steps to the instance of a queue. */
function stepsTo(queue) {
  const upTo = (parts) => `${queue.prefix.split("/", parts).join("/")}/`;
  return [TOP, { view: "instances", name: queue.class, prefix: upTo(2) }, { view: "fields", name: queue.instance, prefix: upTo(3) }];
}

const itemsOf = (queue, state) => ({ view: "rows", name: `${queue.name} (${state})`, prefix: queue[state].prefix, state });

function showCount(button, queue, state, text) {
  say(button, text);
  button.disabled = !queue[state].count;
  set(button, "data-failed", state === "failed" && queue.failed.count ? "yes" : null);
}

const waited = (queue) => (queue.oldest_s >= 1 ? `≥ ${duration(queue.oldest_s)}` : NONE);

function showQueues(queues) {
  const more = queues.total > queues.items.length ? `The fullest ${queues.items.length} of ${counted(queues.total, "queue")} with items.` : "";
  const age = queues.age_s > 10 ? `Counted ${duration(queues.age_s)} ago.` : "";
  byId("queues-table").hidden = !queues.items.length;
  const none = queues.age_s === null ? "The queues are being counted." : "No queue has items.";
  sayOrEmpty(byId("queues-said"), `${queues.items.length ? more : none} ${age}`.trim());
  reconcile(byId("queues-table").tBodies[0], queues.items, {
    key: (queue) => queue.prefix,
    build: (queue) => {
      const name = link("", () => go(stepsTo(queue)));
      const row = line(name, ...STATES.map(() => "num"), "num");
      STATES.forEach((state, at) => row.cells[at + 1].append(link("", () => go([...stepsTo(queue), itemsOf(queue, state)]))));
      return row;
    },
    update: (row, queue) => {
      say(row.cells[0].firstElementChild, queueNames(queue).join(" › "));
      STATES.forEach((state, at) => showCount(row.cells[at + 1].firstElementChild, queue, state, count(queue[state].count)));
      say(row.cells[5], waited(queue));
    },
  });
}

// --- the fields of an instance ---

function showFields(fields) {
  reconcile(byId("fields-table").tBodies[0], fields, {
    key: (field) => `${field.kind} ${field.prefix}`,
    build: buildField,
    update: (row, field) => {
      row.field = field;
      const [, holds, value] = row.cells;
      if (field.kind === "queue") {
        STATES.forEach((state, at) => showCount(holds.firstElementChild.children[at], field, state, `${count(field[state].count)} ${state}`));
        say(holds.lastElementChild, `oldest waits ${waited(field)}`);
        holds.lastElementChild.hidden = waited(field) === NONE;
      } else if (field.kind === "topic") {
        say(holds, `a topic with ${counted(field.rows, "message")}`);
      } else {
        say(holds, field.kind === "table" ? counted(field.rows, "row") : "a value");
      }
      const { first } = field;
      say(value, first && (field.kind === "table" ? `${first.key}: ${first.value}` : first.value));
    },
  });
}

function buildField(field) {
  const open = () => {
    if (field.kind === "value") choose({ ...row.field.first, key: field.name });
    else if (field.kind !== "queue") go([...shownTrail, { view: "rows", name: field.name, prefix: field.prefix, kind: field.kind }]);
    else go([...shownTrail, itemsOf(field, STATES.find((state) => row.field[state].count))]);
  };
  const row = line(link(field.name, open), "", "mono cut");
  if (field.kind === "queue") {
    const states = make("span", "states");
    states.append(...STATES.map((state) => link("", () => go([...shownTrail, itemsOf(field, state)]))));
    row.cells[1].append(states, make("span", "quiet"));
  }
  return row;
}

// --- rows and items ---

function showRows(step, rows) {
  const hasTimes = rows.some((one) => one.left_s !== null);
  // A program resends a failed item by its id.  The keys of other items only order them.
  const isNumbered = step.kind === "topic" || (step.state && step.state !== "failed");
  sayOrEmpty(byId("rows-key"), isNumbered ? "Item" : step.state ? "Id" : "Key");
  set(byId("rows-key"), "class", isNumbered ? "c-count" : "c-row");
  sayOrEmpty(byId("rows-left"), LEFT[step.state] ?? "Expires in");
  byId("rows-left").hidden = !hasTimes;
  const named = rows.map((one, at) => (isNumbered ? { ...one, key: `#${count(page.before + at + 1)}` } : one));
  reconcile(byId("rows-table").tBodies[0], named, {
    key: (one) => one.stored_key,
    build: () => {
      const row = line(link("", () => choose(row.shown)), "", "num");
      row.cells[1].append(make("span", "mono cut"), make("span", "failure cut"));
      return row;
    },
    update: (row, one) => {
      row.shown = one;
      say(row.cells[0].firstElementChild, one.key);
      set(row.cells[0].firstElementChild, "aria-pressed", String(one.stored_key === chosen?.stored_key));
      say(row.cells[1].firstElementChild, one.value);
      sayOrEmpty(row.cells[1].lastElementChild, step.state ? failure(one) : "");
      say(row.cells[2], duration(one.left_s));
      row.cells[2].hidden = !hasTimes;
    },
  });
}

const failure = (item) => [item.failures && counted(item.failures, "failure"), item.error].filter(Boolean).join(": ");

function choose(row) {
  chosen = row;
  for (const one of byId("rows-table").tBodies[0].rows) {
    set(one.cells[0].firstElementChild, "aria-pressed", String(one.dataset.key === row.stored_key));
  }
  void showChosen();
}

async function showChosen() {
  const row = chosen;
  if (!row) {
    showValue("Nothing chosen", `Choose ${here().view === "fields" ? "a plain field" : "a row"} to see its whole value.`);
    return;
  }
  // A large value is fetched again only if it has changed.
  const listed = page.items.map((one) => one.first ?? one).find((one) => one.stored_key === row.stored_key);
  if (row.fetched && row.fetched === listed?.revision) return;
  try {
    const found = await get(`v1/kv/${encodeURIComponent(row.stored_key)}`, { consistency: "stale" });
    if (row !== chosen) return;
    row.fetched = found.revision;
    const text = found.value ?? found.value_base64;
    const notes = [row.stored_key, `revision ${count(found.revision)}`];
    if (found.value === undefined) notes.push("not UTF-8 text, shown as base64");
    if (text.length > VALUE_CHARS_MAX) notes.push("shortened");
    showValue(row.key, notes.join(" · "), indented(text.slice(0, VALUE_CHARS_MAX)) + (row.error ? `\n\n${row.error}` : ""));
  } catch (error) {
    if (row === chosen && !(error instanceof Gone)) showValue(row.key, error.status === 404 ? "This is no longer stored." : error.message);
  }
}

function showValue(title, about, text = "") {
  say(byId("row-key"), title);
  sayOrEmpty(byId("row-about"), about);
  const place = byId("row-text");
  place.hidden = !text;
  const shown = readable(text);
  if (place.textContent !== shown) place.textContent = shown;
}

/** JSON with a line for each part; other text as it is.  Numbers keep their digits, which `JSON.parse` would round. */
function indented(text) {
  try {
    JSON.parse(text);
  } catch {
    return text;
  }
  let depth = 0;
  const newLine = (by) => `\n${"  ".repeat(Math.min((depth += by), INDENT_MAX))}`;
  return text.replace(/"(?:[^"\\]|\\.)*"|\[\]|\{\}|[[\]{},:]|\s+/g, (token) => {
    if (token === "{" || token === "[") return token + newLine(1);
    if (token === "}" || token === "]") return newLine(-1) + token;
    return token === "," ? token + newLine(0) : token === ":" ? ": " : token.trim();
  });
}
