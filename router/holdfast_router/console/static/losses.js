// The Losses page, which lists lost locks and timed-out waits, and its tables, which other pages share.

import { ask, orNote, query } from "./api.js";
import { absolute, counted, elapsed, h, hint, own, panel, since, table } from "./dom.js";
import { prefixOf, search } from "./locks.js";
import { gapNotice, noHistory, noneOrUnknown, rangeChoice, rangeOf } from "./range.js";
import { rowsOf, showMore } from "./view.js";

const SHOWN = 20;
const SHOWN_MAX = 1000;
const REASONS = {
  expired: "The lease was not renewed in time",
  stolen: "Another caller stole the lock",
  forced: "The lock was broken",
  session_ended: "The session was ended",
};

/** Load the "losses" or "timeouts" of a range, newest first, as a result of `orNote`. */
export const loadRecords = (scope, kind, range, fields) =>
  orNote(ask("GET", query(kind, { tenant: scope.asked, ...range.bounds, ...fields })));

const party = (text, token) => [text ? own(text) : "–", token > 0 && h("small", { class: "below" }, ` token ${token}`)];
const when = ({ at_ms }) => [absolute(at_ms), h("small", { class: "below" }, " ", since(at_ms))];

/** Return a table of records, whose columns are [title, class, cell]. It begins with the lock, unless the page is about one. */
function recordTable(scope, caption, records, columns, empty) {
  const link = ({ tenant, name }) => h("a", { href: scope.to("lock", { tenant: scope.me.operator ? tenant : "", name }) }, own(name));
  const all = [!scope.params.name && ["Lock", "named", link], !scope.tenant && ["Tenant", null, (one) => one.tenant], ...columns].filter(Boolean);
  const rows = records.map((one) => ({ cells: all.map(([, , cell]) => cell(one)) }));
  return table(caption, all, rows, empty);
}

const outageOf = ({ cause, from_ms, to_ms }) => [
  h("strong", { class: "warn" }, cause === "group" ? "The lock's group was down" : "The service was down"),
  ", so the lease could not be renewed",
  h("small", { class: "below" }, ` Outage from ${absolute(from_ms)}`, to_ms && ` to ${absolute(to_ms)}`),
];

function reasonOf({ reason, detail, outage }) {
  if (outage) return outageOf(outage);
  // A holder that declares a loss itself, for example after `max_duration`, explains why.
  const text = reason === "expired" && detail ? "The holder stopped relying on the lock" : (REASONS[reason] ?? reason);
  return [text, detail && [": ", own(detail, { class: "own all" })]];
}

export function lossTable(scope, { records, gaps }, range) {
  const columns = [
    ["When", "short", when], ["Holder", null, (one) => party(one.holder, one.token)], ["Held for", "figure", (one) => elapsed(one.took_ms)],
    ["Reason", "wide", reasonOf],
  ];
  return [
    recordTable(scope, "Lost locks", records, columns, noneOrUnknown("No lock was lost", range, gaps)),
    records.some((one) => one.outage) &&
      hint("A loss in an outage may be dated after the service's return. Its holder lost the lock at most one TTL after the outage began."),
  ];
}

export function timeoutTable(scope, { records, gaps }, range) {
  const columns = [
    ["When", "short", when], ["Waiter", null, (one) => party(one.waiter)],
    ["Waited", "figure", (one) => [elapsed(one.took_ms), one.reason === "cancelled" && h("small", { class: "below" }, " then cancelled")]],
    ["Waited for", null, (one) => party(one.holder, one.token)],
    ["Trace", null, (one) => one.trace_id && h("a", { href: scope.to("trace", { id: one.trace_id }) }, one.trace_id.slice(0, 8))],
  ];
  return recordTable(scope, "Timed-out waits", records, columns, noneOrUnknown("No wait timed out", range, gaps));
}

/** Return a notice if the servers had too many records to keep them all. */
export const dropped = (found) =>
  found.dropped > 0 && hint(`${counted(found.dropped, "more was", "more were")} only counted, because there were too many at once.`);

function list(scope, title, kind, found, content) {
  const limit = rowsOf(scope, SHOWN, SHOWN_MAX, kind);
  const rest = limit < SHOWN_MAX && found.records.length === limit
    ? showMore(scope, 5 * limit, kind)
    : hint("There are older ones. Choose a shorter range or a longer prefix.");
  return panel(title, content, found.cursor && rest, dropped(found));
}

export const losses = {
  id: "losses",
  title: "Losses",
  about: "both",
  every: 10_000,
  load(scope) {
    const load = (kind) => loadRecords(scope, kind, rangeOf(scope, "24h"), { prefix: prefixOf(scope), limit: rowsOf(scope, SHOWN, SHOWN_MAX, kind) });
    return Promise.all(["losses", "timeouts"].map(load));
  },
  search,
  view(scope, [lost, timeouts]) {
    const [range, failure] = [rangeOf(scope, "24h"), lost.note ?? timeouts.note];
    if (failure) return [rangeChoice(scope, range), noHistory(failure.message)];
    return [
      rangeChoice(scope, range),
      gapNotice(lost.gaps),
      list(scope, "Lost locks", "losses", lost, lossTable(scope, lost, range)),
      list(scope, "Timed-out waits", "timeouts", timeouts, timeoutTable(scope, timeouts, range)),
      hint("Holders and waiters are shown by owner and process. An entry appears within 20 seconds, and is kept for two weeks."),
    ];
  },
};
