// The outcomes of operations, and the notice that appears when figures do not cover all routers.

import { h } from "./dom.js";

const REFUSALS = {
  rate: "rate limit exceeded",
  in_flight: "too many in flight",
  held: "too many locks held",
  waiters: "too many waiters",
  sessions: "too many sessions",
  waiters_per_lock: "too many waiters for one lock",
  holders_per_lock: "too many holders of one lock",
  locks_per_session: "too many locks in one session",
  leases_per_client: "too many leases of one client",
  ttl_ms: "TTL too long",
  metadata_bytes: "metadata too large",
  administration: "too many admin requests",
  overloaded: "overload",
  forbidden: "permission denied",
  unavailable: "service unavailable",
  outcome_unknown: "outcome unknown",
};

export const reasonOf = (outcome) => REFUSALS[outcome] ?? outcome;

/** Return the refusals among amounts by outcome, as [outcome, amount] with the largest first. */
export const refusals = (amounts) =>
  Object.entries(amounts)
    .filter(([outcome, amount]) => amount && outcome !== "admitted" && outcome !== "timeouts")
    .sort(([, one], [, other]) => other - one);

/** Reduce amounts by outcome to those that were admitted, refused and timed out. */
export const summed = (amounts) => ({
  admitted: amounts.admitted ?? 0,
  refused: refusals(amounts).reduce((sum, [, amount]) => sum + amount, 0),
  timeouts: amounts.timeouts ?? 0,
});

/** Return the use of a tenant's rate. */
export const rateUse = ({ rate_quota }) => rate_quota ?? 0;

/** Return a notice if `what` omits some routers. */
export function partial(coverage, what) {
  if (!coverage?.missing) return null;
  const { responded, missing, names } = coverage;
  const who = names.length ? names.join(", ") : missing === 1 ? "One router" : `${missing} routers`;
  const why = missing === 1 ? "is down or slow" : "are down or slow";
  const text = ` ${what} cover ${responded} of ${responded + missing} routers. ${who} ${why}.`;
  return h("p", { class: "note warn partial", "data-key": `partial-${what}` }, h("strong", {}, "Partial figures."), text);
}
