// The events that this server has heard of, latest first.

import { get } from "./api.js";
import { byId, clock, counted, make, sayOrEmpty } from "./dom.js";
import { onShowsData, showsData } from "./privacy.js";

const KEPT = 200;
const list = byId("events-list");
let cursor = "";

/** Fetch the events since the last time. */
export async function fetchEvents() {
  const page = await get("v1/events", { cursor });
  cursor = page.cursor;
  if (page.dropped) add("page", `${counted(page.dropped, "event")} dropped: they came too fast`, new Date());
  for (const event of page.entries) add(event.event, described(event), new Date(event.time), payloadOf(event));
}

/** Add a line.  at: when it happened (a Date); the tooltip has the day. */
export function add(kind, text, at, payload = "") {
  const item = make("li");
  item.dataset.kind = /failed|refused|demote|gone/.test(kind) ? "bad" : "plain";
  const time = make("span", "quiet when", clock(at));
  time.title = at.toLocaleString("en-GB");
  const line = make("span", "what");
  line.append(make("strong", "", kind), " ", make("span", "", text), " ", make("span", "payload"));
  item.append(time, line);
  item.payload = payload;
  showPayload(item);
  list.prepend(item);
  while (list.children.length > KEPT) list.lastElementChild.remove();
  byId("events-none").hidden = true;
}

const payloadOf = (event) => event.payload ?? (event.payload_base64 ? `(base64) ${event.payload_base64}` : "");

function showPayload(item) {
  sayOrEmpty(item.querySelector(".payload"), item.payload && (showsData() ? item.payload : "(payload hidden)"));
}

onShowsData(() => [...list.children].forEach(showPayload));

/** Drop the payloads of the events so far. */
export function forgetPayloads() {
  for (const item of list.children) {
    item.payload = "";
    showPayload(item);
  }
}

function described(event) {
  if (event.event === "user") return event.name;
  if (event.event === "query") return `${event.name} from ${event.from}`;
  return [event.member?.name, event.reason ?? event.member?.address].filter(Boolean).join(" ");
}
