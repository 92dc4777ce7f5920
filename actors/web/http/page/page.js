// The page: it asks the server for everything once a second, and sums up how the cluster is.

import { showActors } from "./actors.js";
import { Gone, Refused, RelayGone, get, onUnauthorized, useToken, useTokenOfLink } from "./api.js";
import { forgetClasses, reloadClasses, startClasses } from "./classes.js";
import { byId, clock, count, counted, duration, make, milliseconds, reconcile, say, sayOrEmpty, set } from "./dom.js";
import { add as addEvent, fetchEvents, forgetPayloads } from "./events.js";
import { forgetKeys, reloadKeys, startKeys } from "./keys.js";
import { forgetMethods, refreshMethods } from "./methods.js";
import { forgetJobs, showNoOverview, showOverview } from "./overview.js";
import { sample, sampleNothing } from "./rates.js";
import { ailing, refreshStories, showMembers, showPeers, spareVoters } from "./servers.js";
import { forgetSizes, refreshSizes } from "./sizes.js";

const PERIOD_MS = 1000;
const HIDDEN_PERIOD_MS = 10_000;
const FAULT_TITLES = { replicas: "Replicas differ", cluster: "Two clusters", commits: "Writes are stalled" };

const pause = byId("pause");
let isPaused = false;
let answeredAt = new Date();
let gone = null; // Since when there is no answer.
const UNNAMED = "the server";
let server = UNNAMED;
let wasLetIn = false;
let wake = () => {};

async function run() {
  for (;;) {
    if (!isPaused) await look().catch(showPageError);
    const period = document.hidden ? HIDDEN_PERIOD_MS : PERIOD_MS;
    await new Promise((resolve) => {
      wake = resolve;
      setTimeout(resolve, period);
    });
  }
}

/** Ask for everything once.  The first two requests show whether the server answers, and whether it wants a token. */
async function look() {
  let health;
  let status;
  try {
    health = await get("health", {}, [503]);
    status = await part(get("v1/status"));
  } catch (error) {
    if (error instanceof Gone) showGone(error instanceof RelayGone);
    else showRefusal(error);
    return;
  }
  showBack();
  refreshMethods().catch(showPageError); // A slow server elsewhere must not hold up the rest of the page.
  refreshSizes().catch(showPageError);
  const [requests] = await Promise.all([
    part(get("v1/requests")),
    part(get("v1/members")).then((rows) => rows && showMembers(rows)),
    part(get("v1/raft/peers")).then((rows) => rows && showPeers(rows)),
    part(Promise.all([get("v1/actors"), get("v1/actors/mailboxes")])).then((both) => both && showActors(...both)),
    part(fetchEvents()),
    part(refreshStories()),
  ]);
  showOverview(status);
  showHealth(health);
  if (status) showStatus(status, requests);
  if (status && requests) sample(status, requests);
  showVerdict(health, status);
  showProgress(health.progress ?? []);
}

/** An answer, or null if this part of the server does not answer now: the page keeps the last one. */
async function part(asked) {
  try {
    return await asked;
  } catch (error) {
    if (error instanceof Gone || (error instanceof Refused && !wantsToken(error))) return null;
    throw error;
  }
}

const wantsToken = (error) => error.status === 401 || error.status === 403;

// --- the summary ---

const allChecks = (health) => [...health.checks, ...(health.faults ?? [])];

/** The server's verdict decides whether the cluster is unhealthy or not ready.  The page only chooses the words. */
function showVerdict(health, status) {
  const failing = allChecks(health).filter((check) => !check.ok);
  const ill = ailing();
  const leads = status?.leader ? ` ${status.leader} leads in term ${count(status.term)}.` : "";
  // A worse verdict must not hide these, because it may last for days.
  let alarms = health.alarms ?? [];
  let warnings = health.warnings ?? [];
  if (health.verdict === "unhealthy") {
    const hasNoQuorum = failing.some((check) => check.name === "quorum") && status && !status.quorum;
    if (hasNoQuorum) notice("bad", "No quorum", sentence([{ detail: status.why_no_quorum }, ...health.faults]));
    else notice("bad", (health.healthy && FAULT_TITLES[health.faults[0].name]) || "Unhealthy", sentence(failing));
  } else if (alarms.length) {
    notice("bad", "Alarm", sentence([...alarms.map((detail) => ({ detail })), ...failing.filter((check) => !alarms.includes(check.detail))]));
    alarms = [];
  } else if (health.verdict !== "healthy") {
    notice("warn", "Not ready", sentence(failing));
  } else if (ill.length) {
    const who = ill.map((member) => `${member.name} is ${member.status}`).join(", ");
    notice("warn", "Degraded", `${who}.${leads}${spare()}`);
  } else if (warnings.length) {
    notice("warn", "Warning", `${warnings.join("; ")}.${leads}`);
    warnings = [];
  } else {
    notice("ok", "Healthy", `${leads}${spare()}`.trim());
  }
  const further = [...alarms.map((alarm) => `Alarm: ${alarm}.`), ...warnings.map((warning) => `Warning: ${warning}.`)];
  sayOrEmpty(byId("further"), further.length ? counted(further.length, "more warning") : "");
  reconcile(byId("warnings"), [...further.entries()], {
    key: ([position]) => String(position),
    build: () => make("li"),
    update: (item, [, line]) => say(item, line),
  });
}

function showProgress(waits) {
  reconcile(byId("waits"), waits, {
    key: (wait) => wait.what,
    build: () => {
      const item = make("li");
      item.append(make("progress"), make("span"));
      return item;
    },
    update: ({ children: [bar, text] }, { what, percent, left_s }) => {
      set(bar, "aria-label", what);
      set(bar, "value", percent === null ? null : String(percent / 100));
      const share = percent === null ? "under way" : `${percent}% done`;
      say(text, `${what}: ${share}${left_s === null ? "" : `, about ${duration(left_s)} left`}`);
    },
  });
}

const sentence = (checks) => `${checks.map((check) => check.detail).join("; ")}.`;

function spare() {
  const number = spareVoters();
  if (number === null) return "";
  return number > 0 ? ` ${counted(number, "more voter")} can fail without harm.` : " If one more voter fails, writes stop.";
}

function showGone(isRelay) {
  const who = isRelay ? "the command “quorate page”" : server;
  showNoOverview(isRelay ? "The page has lost its way to the server." : "The server does not answer.");
  sampleNothing();
  const advice = isRelay
    ? "It has probably ended, and the server may be well. Run it again, and open its new link."
    : "The page shows its last answers, and asks again every second.";
  notice("gone", `No answer from ${who}`, `since ${clock(gone ?? answeredAt)}. ${advice}`);
  if (!gone) {
    gone = answeredAt;
    addEvent("gone", `no answer from ${who}`, new Date());
    document.body.dataset.state = "gone";
  }
  sayOrEmpty(byId("since"), `${duration((Date.now() - gone) / 1000)} so far.`);
}

function showBack() {
  answeredAt = new Date();
  wasLetIn = true;
  byId("token-form").hidden = true;
  if (gone) {
    addEvent("back", `${server} answers again after ${duration((answeredAt - gone) / 1000)}`, answeredAt);
    gone = null;
    reloadKeys();
    reloadClasses();
  }
  document.body.dataset.state = "live";
  sayOrEmpty(byId("since"), "");
}

/** The server refuses to answer: it wants a token, or has an error. */
function showRefusal(error) {
  showNoOverview("The server refuses to answer.");
  sampleNothing();
  answeredAt = new Date();
  const forToken = wantsToken(error);
  byId("token-form").hidden = !forToken;
  if (forToken) forgetSizes();
  notice(forToken ? "warn" : "bad", forToken ? "A token is needed" : `${server} answers with an error`, `${error.message}.`);
  document.body.dataset.state = "refused";
}

/** An error in this page itself. */
function showPageError(error) {
  console.error(error);
  showNoOverview("This page has an error.");
  notice("bad", "This page has an error", `${error.message}.`);
}

function notice(level, title, text) {
  byId("notice").dataset.level = level;
  sayOrEmpty(byId("verdict-title"), title);
  sayOrEmpty(byId("verdict-text"), text);
  document.title = `${title} · ${server === UNNAMED ? "Quorate" : server}`;
}

// --- this server ---

function showStatus(status, requests) {
  server = status.node;
  sayOrEmpty(byId("node"), status.node);
  sayOrEmpty(byId("address"), status.address);
  const behind = status.commit_index - status.applied_index;
  const members = Object.entries(status.members).map(([state, number]) => `${number} ${state}`);
  const voters = status.voters.length;
  const facts = {
    role: status.role,
    leader: status.leader || "none",
    term: count(status.term),
    voters: !voters ? "none known yet" : `${voters}, majority ${Math.floor(voters / 2) + 1}${status.standbys.length ? `, ${counted(status.standbys.length, "standby")}` : ""}`,
    commit: count(status.commit_index),
    applied: behind > 0 ? `${count(status.applied_index)} (${count(behind)} behind)` : count(status.applied_index),
    members: members.join(", "),
    loop: `${milliseconds(Math.round(status.loop_lag_s * 10_000) / 10)} late`,
    progress: requests ? count(requests.in_progress) : null,
    uptime: duration(status.uptime_s),
    version: status.version,
    cluster: status.cluster_id || "none yet",
  };
  for (const [name, text] of Object.entries(facts)) say(document.querySelector(`[data-of="${name}"]`), text);
}

function showHealth(health) {
  const checks = allChecks(health).map((check, position) => ({ ...check, position }));
  const passed = checks.filter((check) => check.ok).length;
  sayOrEmpty(byId("checks-title"), `${passed} of ${counted(checks.length, "check")} pass`);
  reconcile(byId("checks-list"), checks, {
    key: (check) => String(check.position),
    build: () => {
      const item = make("li");
      item.append(make("strong"), " ", make("span"));
      return item;
    },
    update: (item, check) => {
      set(item, "data-ok", String(check.ok));
      say(item.children[0], check.name);
      say(item.children[1], check.detail);
    },
  });
}

// --- what the user does ---

pause.addEventListener("click", () => {
  isPaused = !isPaused;
  set(pause, "aria-pressed", String(isPaused));
  sayOrEmpty(pause, isPaused ? "Resume" : "Pause");
  sayOrEmpty(byId("paused"), isPaused ? `Paused: this is the state of ${clock(answeredAt)}.` : "");
  if (!isPaused) wake();
});

function reloadWithNewRights() {
  forgetJobs();
  forgetMethods();
  forgetSizes();
  wake();
  reloadKeys();
  reloadClasses();
}

// What a revoked token has shown must not stay, not even on a paused page.
onUnauthorized((error) => {
  if (!wasLetIn) return;
  wasLetIn = false;
  forgetKeys(error.message);
  forgetClasses(error.message);
  forgetPayloads();
  forgetMethods();
  showRefusal(error);
});

byId("token-form").addEventListener("submit", (event) => {
  event.preventDefault();
  useToken(byId("token").value.trim());
  byId("token").value = "";
  reloadWithNewRights();
});

document.addEventListener("visibilitychange", () => {
  if (!document.hidden) wake();
});

// A new link to an open page does not load it again.
addEventListener("hashchange", () => {
  if (useTokenOfLink()) reloadWithNewRights();
});

useTokenOfLink();
startKeys();
startClasses();
void run();
