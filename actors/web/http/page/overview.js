// The three questions of an application's owner: about backups, memory and jobs.
// An answer is green only on evidence.  What this server cannot know is grey.

import { Gone, Refused, get } from "./api.js";
import { byId, count, counted, duration, sayOrEmpty, set, size } from "./dom.js";
import { onShowsData, queueNames } from "./privacy.js";
import { currentSizes } from "./sizes.js";

const NEAR_SHARE = 0.8; // As in the server's own warnings.
const GRAVE_SHARE = 0.95;
const NOTABLE_SHARE = 0.1; // Less than this may be only the kernel's own memory.
const STATUS_LAG_S = 3; // The status of the backups may not know of writes as new as this.
const LATE_S = 60;
const COUNT_EVERY_MS = 5000;
const DENIED_EVERY_MS = 60_000;
const COUNT_IS_FRESH_S = 15;
const COUNT_IS_VALID_S = 120;
const NAME_CHARS_MAX = 40;

const answer = (level, title, ...sentences) => ({ level, title, text: sentences.filter(Boolean).join(" ") });
const unknown = (...why) => answer("none", "Unknown", ...why);

let jobs = { dueAt: 0 }; // With the last `queues` and their `receivedAt`, or with `whyNot`.
let shownStatus = null;

// The answer about jobs can name an instance, and a paused page would keep that name.
onShowsData(() => shownStatus && showOverview(shownStatus));

/** Answer from the server's status, which is null if it gave none. */
export function showOverview(status) {
  if (!status) {
    showNoOverview("The server does not report its status.");
    return;
  }
  shownStatus = status;
  show("bucket", aboutBackups(status));
  show("memory", aboutMemory(status));
  show("jobs", currentJobs(status));
}

/** Withdraw all answers. */
export function showNoOverview(why) {
  shownStatus = null;
  forgetJobs();
  for (const id of ["bucket", "memory", "jobs"]) show(id, unknown(why));
}

/** Drop the count of the queues, and one that is under way: the next token may have other rights. */
export function forgetJobs() {
  jobs = { dueAt: 0 };
}

function show(id, { level, title, text }) {
  const card = byId(id);
  set(card, "data-level", level);
  sayOrEmpty(card.querySelector("strong"), title);
  sayOrEmpty(card.querySelector("p"), text);
  if (id === "jobs") byId("to-queues").hidden = level !== "warn" && level !== "bad";
}

/** Why this server cannot speak for the cluster; "" if it can. */
function doubt(status) {
  if (!status.quorum) return "This server has no leader with a quorum.";
  if (status.serves === false) return "The cluster does not serve its data yet.";
  if (status.quarantine) return "This server's copy is in quarantine.";
  return status.caught_up ? "" : "This server has not caught up with the leader.";
}

// --- backups ---

/** A follower's status has what the leader told it, at most a few seconds ago. */
export function aboutBackups(status) {
  const { backups } = status;
  if (!backups && status.unshipped_max_s) return unknown("The backups actor does not answer.");
  if (!backups && status.role === "leader") {
    return answer("warn", "No target", "Without --backup-to, the writes are only on the servers' disks.");
  }
  if (!backups) return answer("none", "No target here", "This server has no --backup-to. The leader's page tells whether it has one.");

  const age = duration(Math.ceil(backups.unshipped_s ?? 0));
  const atRisk = backups.unshipped_s ? `The writes of the last ${age} are not in ${backups.target}.` : "";
  const error = status.mark_error || backups.ship_error || backups.error;
  if (error) return answer("bad", "Failing", atRisk, `The error: ${error}.`);
  if (doubt(status)) return unknown(doubt(status), atRisk);
  if (backups.unshipped_s > status.unshipped_max_s) return answer("bad", `${age} behind`, atRisk);
  if (!backups.latest || !backups.current_at) return answer("none", "Not yet", `No backup is known in ${backups.target}.`);
  if (!backups.ships) {
    const time = new Date(backups.current_at * 1000).toLocaleString("en-GB", { dateStyle: "medium", timeStyle: "medium" });
    return answer("none", "Up to the last backup", `The writes until ${time} are in ${backups.target}. Later ones wait for the next backup.`);
  }
  const shipped = `All writes older than ${backups.unshipped_s > STATUS_LAG_S ? `about ${age}` : "a few seconds"} are in ${backups.target}.`;
  const warning = backups.upkeep_error || backups.key_warnings[0];
  return warning ? answer("warn", "Check the target", `Writes are shipped, but ${warning}.`) : answer("ok", "Yes", shipped);
}

// --- memory ---

/** The nearer of two limits counts: the container's kills the server, and the quota or the budget refuses writes. */
export function aboutMemory(status) {
  const { used_bytes: used, limit_bytes: limit } = status.memory ?? {};
  const { store_bytes: stored, store_quota_bytes: quota } = status;
  const ofServer = memoryUsers(status.memory ?? {});
  const ofStore = dataSize(status, currentSizes());

  if (status.store_full) return answer("bad", "The store is full", ofStore, "Writes that add data are refused.", ofServer);
  if (!limit && !quota) return answer("none", status.memory ? "No limit is set" : "Unknown", ofStore, ofServer);
  const ofLimit = limit ? used / limit : 0;
  const share = Math.max(ofLimit, quota ? stored / quota : (status.store_budget_ratio ?? 0));
  const title = `${Math.floor(share * 100)}% of the ${limit && share === ofLimit ? "limit" : quota ? "quota" : "budget"}`;
  const calm = used && !doubt(status) ? "ok" : "none";
  return answer(share >= GRAVE_SHARE ? "bad" : share >= NEAR_SHARE ? "warn" : calm, title, ofStore, ofServer);
}

/** What uses the memory.  Beside a small store, that is mostly the application. */
function memoryUsers({ used_bytes: used, limit_bytes: limit, others_bytes: others }) {
  if (!used) return "This server does not report its memory.";
  if (!limit) return `This server's process takes ${size(used)}, with no container limit.`;
  const ofLimit = `Of the memory limit of ${size(limit)},`;
  if (others === undefined) return `${ofLimit} this server and your application use ${size(used)}.`;
  if (others < used * NOTABLE_SHARE) return `${ofLimit} this server and any application in its process use ${size(used)}.`;
  return `${ofLimit} your application and other processes use ${size(others)}, and this server's process ${size(used - others)}.`;
}

/** A budget counts the data as it is packed in memory, but a quota counts it uncompressed. */
function dataSize({ store_bytes: stored, store_quota_bytes: quota }, sizes) {
  if (stored === undefined) return "";
  if (quota) return `The data takes ${size(stored)} of its quota of ${size(quota)}.`;
  if (!stored) return "The store is empty.";
  if (sizes?.limit === "budget") return `The data takes ${size(sizes.total_bytes)} of its budget of ${size(sizes.limit_bytes)}.`;
  return `The data takes ${size(stored)} uncompressed.`;
}

// --- jobs ---

/** The answer by the last count.  This starts the next count when it is due, and does not wait for it. */
function currentJobs(status) {
  if (doubt(status)) {
    forgetJobs();
    return unknown(doubt(status));
  }
  if (status.store_bytes === undefined) return answer("none", "No queues", "This cluster runs a state machine of its own.");
  if (!document.hidden && performance.now() >= jobs.dueAt) void fetchJobs(jobs);
  if (!jobs.queues?.overall) return unknown(jobs.whyNot ?? "The queues are being counted.");
  return aboutJobs(jobs.queues, jobs.queues.age_s + (Date.now() - jobs.receivedAt) / 1000);
}

async function fetchJobs(into) {
  into.dueAt = performance.now() + COUNT_EVERY_MS;
  try {
    Object.assign(into, { queues: await get("v1/replicated/queues"), receivedAt: Date.now(), whyNot: null });
  } catch (error) {
    if (!(error instanceof Gone || error instanceof Refused)) throw error;
    const isDenied = error.status === 403;
    if (isDenied) into.dueAt = performance.now() + DENIED_EVERY_MS;
    into.queues = null;
    into.whyNot = isDenied ? "Your rights cover no queue." : `The queues cannot be counted: ${error.message}.`;
  }
}

/** A job is late once it has been ready for `LATE_S`.  A delay that its sender asked for does not count. */
export function aboutJobs({ overall, items, total }, ageS) {
  const { ready, claimed, delayed, failed, retried } = overall;
  const isLate = overall.oldest_s >= LATE_S;
  const mayBeLate = (overall.oldest_max_s ?? Infinity) >= LATE_S;
  const text = [
    failed && `${nameOf(items[0])} has ${counted(items[0].failed.count, "failed job")}.`,
    retried && `At least ${counted(retried, "job")} failed and will be retried.`,
    (isLate || mayBeLate) && `A job in ${nameOf(overall.oldest_in)} has waited ${overall.oldest_s >= 1 ? `at least ${duration(overall.oldest_s)}` : "for an unknown time"}.`,
    total ? `${count(ready)} ready, ${count(claimed)} running and ${count(delayed)} delayed in ${counted(total, "queue")}.` : "No queue has items.",
    overall.is_partial && "This counts only what your rights cover.",
    ageS > COUNT_IS_FRESH_S && `Counted ${duration(ageS)} ago.`,
  ];
  if (failed) return answer("bad", `${count(failed)} failed${isLate ? ", and late" : ""}`, ...text);
  if (isLate) return answer("warn", "Late", ...text);
  if (retried) return answer("warn", "Retrying", ...text);
  if (ageS > COUNT_IS_VALID_S) return unknown(...text);
  if (mayBeLate) return answer("none", `${count(ready)} waiting`, ...text);
  if (overall.is_partial) return answer("none", "None that you can see", ...text);
  return answer("ok", total ? "On time" : "None is waiting", ...text);
}

const nameOf = (queue) => queueNames(queue).map(shortened).join(" › ");

const shortened = (name) => ([...name].length > NAME_CHARS_MAX ? `${[...name].slice(0, NAME_CHARS_MAX).join("")}…` : name);
