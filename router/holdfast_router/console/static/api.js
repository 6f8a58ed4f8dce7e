// Asks the router. What administrators may ask for is described under /docs.

export class Problem extends Error {
  /** `status` 0: no router answered. */
  constructor(status, text) {
    super(text);
    this.status = status;
  }
}

const ANSWER_MS = 20_000;

export async function ask(method, path, body) {
  const headers = body === undefined ? {} : { "Content-Type": "application/json" };
  let answer;
  try {
    answer = await fetch(`/console/${path}`, {
      method,
      headers,
      body: body === undefined ? undefined : JSON.stringify(body),
      signal: AbortSignal.timeout(ANSWER_MS),
    });
  } catch {
    throw new Problem(0, "The router does not answer. This page tries again until it does.");
  }
  const told = await answer.json().catch(() => ({}));
  if (!answer.ok) throw new Problem(answer.status, told.detail ?? `the router answered ${answer.status}`);
  return told;
}

/** A path with a query; what is empty is left out. */
export function query(path, fields) {
  const given = Object.entries(fields).filter(([, value]) => value !== undefined && value !== "");
  return given.length ? `${path}?${new URLSearchParams(given)}` : path;
}

/** An administrator's request. */
export async function admin(type, fields) {
  return (await ask("POST", "admin", { type, ...fields })).result;
}

/** The result of a read, or {note} when the cluster is below level 4, a group does not answer or the tenant is throttled.
 * The rest of a page can be shown then. */
export async function orNote(reading) {
  try {
    return await reading;
  } catch (error) {
    if (![409, 429, 503].includes(error.status)) throw error;
    return { note: error, needsUpgrade: error.status === 409 };
  }
}
