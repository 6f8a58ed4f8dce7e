// Sends requests to the router. The admin requests are documented at /docs.

export class Problem extends Error {
  /** A `status` of 0 means that no router responded. `isDefinite` means that the request certainly changed nothing. */
  constructor(status, text, isDefinite = status > 0 && status < 500) {
    super(text);
    this.status = status;
    this.isDefinite = isDefinite;
  }
}

const ANSWER_MS = 20_000;

let shownKey = "";
let behindMs = 0;

/** Return the latest time that it may be now, because the browser's clock may be behind the router's. */
export const latestNow = () => Date.now() + behindMs;

/** Send all further requests as the API key with this id. The router refuses them once another tab has changed the sign-in. */
export const actAs = (key) => (shownKey = key);

export async function ask(method, path, body, more = {}) {
  const headers = { "Holdfast-Signed-In": shownKey, ...(body !== undefined && { "Content-Type": "application/json" }), ...more };
  let answer;
  try {
    answer = await fetch(`/console/${path}`, {
      method,
      headers,
      body: body === undefined ? undefined : JSON.stringify(body),
      signal: AbortSignal.timeout(ANSWER_MS),
    });
  } catch {
    throw new Problem(0, "The router is not responding. This page will keep retrying.");
  }
  behindMs = Math.max(Date.parse(answer.headers.get("Date")) + 1000 - Date.now() || 0, 0); // The header has whole seconds.
  const told = await answer.json().catch(() => null);
  if (!answer.ok) throw new Problem(answer.status, told?.detail ?? `the router responded with status ${answer.status}`, told?.definite);
  if (!told) throw new Problem(0, "The router's response is incomplete.");
  return told;
}

/** Return the path with a query string, omitting empty fields. */
export function query(path, fields) {
  const given = Object.entries(fields).filter(([, value]) => value !== undefined && value !== "");
  return given.length ? `${path}?${new URLSearchParams(given)}` : path;
}

/** Send an admin request and return its result. */
export async function admin(type, fields, headers) {
  return (await ask("POST", "admin", { type, ...fields }, headers)).result;
}

/** Return the result of a read, or {note} if the cluster keeps no history, a group does not respond or the tenant is
 * throttled. This lets the caller show the rest of the page. */
export async function orNote(reading) {
  try {
    return await reading;
  } catch (error) {
    if (![409, 429, 503].includes(error.status)) throw error;
    return { note: error, isTurnedOff: error.status === 409 };
  }
}

/** Return the result of `load`, which is reused for `ms` milliseconds by storing it in `kept[name]`. */
export async function cached(kept, name, ms, load) {
  if (!(Date.now() < kept[name]?.until)) kept[name] = { result: await load(), until: Date.now() + ms };
  return kept[name].result;
}

/** Return the first error among results of `orNote`. */
export const failureOf = (results) => results.find(({ note }) => note instanceof Problem)?.note;
