// Keys and values can be secrets, such as login tokens, so the page shows them only on request.
// The choice is not stored, because the next visit may be on a shared screen.

import { say } from "./dom.js";

const buttons = document.querySelectorAll("button.reveal");
const listeners = [];
let isShown = false;

/** Whether the visitor has asked for keys and values. */
export const showsData = () => isShown;

/** Call a function whenever keys and values are shown or hidden. */
export const onShowsData = (listener) => listeners.push(listener);

/** The parts of a queue's name.  An instance is often named after a user or a session, so its name counts as a key. */
export const queueNames = (queue) => [queue.class, isShown ? queue.instance : "…", queue.name];

function toggle() {
  isShown = !isShown;
  for (const button of buttons) say(button, `${isShown ? "Hide" : "Show"} keys and values`);
  for (const listener of listeners) listener();
}

for (const button of buttons) button.addEventListener("click", toggle);
