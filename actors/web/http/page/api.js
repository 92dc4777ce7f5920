// Requests to the server of this page.

const SERVER_TIMEOUT_S = 1.5;
const GRACE_MS = 1500; // The page waits this much longer, so that a slow part of the server says so itself.
const TOKEN_KEY = "quorate-token";
const RELAYED_KEY = "quorate-relayed";

/** The server does not answer at all. */
export class Gone extends Error {}

/** The command `quorate page`, which passes this page's requests on, does not answer.  The server may be well. */
export class RelayGone extends Gone {}

/** The server answers with an error; `status` is that of HTTP. */
export class Refused extends Error {
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

let tellUnauthorized = () => {};

/** Call a function with the error whenever a request is refused for want of a valid token. */
export function onUnauthorized(listener) {
  tellUnauthorized = listener;
}

function refusal(status, message) {
  const error = new Refused(status, message);
  if (status === 401) tellUnauthorized(error);
  return error;
}

let token = "";
let isRelayed = false;
try {
  token = sessionStorage.getItem(TOKEN_KEY) ?? "";
  isRelayed = sessionStorage.getItem(RELAYED_KEY) === "true";
} catch {
  // The browser keeps nothing for this page: the token lasts as long as it does.
}

/** Send this token from now on, where the server wants one. */
export function useToken(given) {
  token = given;
  try {
    sessionStorage.setItem(TOKEN_KEY, given);
    sessionStorage.setItem(RELAYED_KEY, String(isRelayed));
  } catch {
    // As above.
  }
}

/** Take the token from the link that `quorate page` prints, and out of the address bar.  Returns whether it has one. */
export function useTokenOfLink() {
  const given = new URLSearchParams(location.hash.slice(1)).get("token");
  if (!given || !/^[\w-]+$/.test(given)) return false;
  isRelayed = true;
  useToken(given);
  history.replaceState(null, "", location.pathname + location.search);
  return true;
}

/** The JSON that a path answers with.  `accepted`: statuses beside 200 whose body is an answer, too. */
export async function get(path, parameters = {}, accepted = []) {
  const query = new URLSearchParams({ timeout: SERVER_TIMEOUT_S, ...parameters });
  const response = await request(`${path}?${query}`, AbortSignal.timeout(1000 * query.get("timeout") + GRACE_MS));
  const body = await read(response);
  if (body?.error === "unreachable") throw new Gone(body.message); // from `quorate page`
  if (!response.ok && !accepted.includes(response.status)) {
    throw refusal(response.status, body?.message ?? `${response.status} ${response.statusText}`);
  }
  return body;
}

/** Server-sent events of a path, until it ends or `signal` says so.  (EventSource could carry no token.) */
export async function* events(path, parameters, signal) {
  const response = await request(`${path}?${new URLSearchParams(parameters)}`, signal);
  if (!response.ok) {
    throw refusal(response.status, (await read(response))?.message ?? response.statusText);
  }
  let rest = "";
  for await (const chunk of chunks(response.body.pipeThrough(new TextDecoderStream()))) {
    const blocks = (rest + chunk).split("\n\n");
    rest = blocks.pop();
    for (const block of blocks) {
      const lines = block.split("\n").map((line) => line.split(/: ?(.*)/s, 2));
      yield Object.fromEntries(lines);
    }
  }
}

async function request(url, signal) {
  // The browser would refuse to send such a header, with the same error as for a server that is gone.
  if (/[^ -~]/.test(token)) throw refusal(401, "this token is invalid, because it contains curly quotes or other characters that no token has");
  const headers = token ? { Authorization: `Bearer ${token}` } : {};
  try {
    return await fetch(url, { headers, signal, cache: "no-store", redirect: "error" });
  } catch (error) {
    throw new (isRelayed ? RelayGone : Gone)(error.message);
  }
}

async function read(response) {
  try {
    return await response.json();
  } catch (error) {
    if (error instanceof SyntaxError) return null;
    throw new Gone(error.message);
  }
}

// Not every browser can iterate over a stream by itself.
async function* chunks(stream) {
  const reader = stream.getReader();
  try {
    for (;;) {
      const { done, value } = await reader.read();
      if (done) return;
      yield value;
    }
  } catch (error) {
    throw new Gone(error.message);
  } finally {
    reader.cancel().catch(() => {});
  }
}
