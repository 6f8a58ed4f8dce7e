// The page that a click on a chart opens: the contended locks, losses, timeouts and slowest traces of a period.

import { contendedPanel, latencyPanel } from "./activity.js";
import { admin, failureOf, orNote } from "./api.js";
import { facts, h, hint, number, panel } from "./dom.js";
import { dropped, loadRecords, lossTable, timeoutTable } from "./losses.js";
import { summed } from "./outcomes.js";
import { overview } from "./overview.js";
import { gapNotice, noHistory, rangeChoice, rangeOf } from "./range.js";
import { loadTraces, searchLimit, traceTable } from "./traces.js";

const SHOWN = 5;
const USUAL_WAIT_MS = 60_000;
/** The servers count an event when their round ends, so it may have happened just outside the step that shows it. */
const ROUND_MS = 10_000;

function widened(range) {
  const since_ms = Math.max(range.since_ms - ROUND_MS, 1);
  return { ...range, since_ms, bounds: { since_ms, until_ms: range.bounds.until_ms && range.until_ms + ROUND_MS } };
}

function totals({ operations, refusals, losses, timeouts }) {
  const figure = (count) => h("span", { class: count ? "bad" : null }, number(count));
  const pairs = [["Refused", summed(refusals).refused], ["Lost locks", losses], ["Timeouts", timeouts]];
  return facts([["Operations", number(operations)], ...pairs.map(([name, count]) => [name, figure(count)])], "large");
}

/** Load the slowest traces that overlap the range. Charts count a wait when it ends, but traces are found by their start, so
 * the search begins earlier by the longest wait. */
async function loadOverlapping(scope, range, { total, duration_bounds_ms: bounds }) {
  const longest_ms = total ? (bounds[Math.min(total.wait.buckets.length, bounds.length) - 1] ?? 0) : USUAL_WAIT_MS;
  const found = await loadTraces(scope, range, { since_ms: Math.max(range.since_ms - Math.ceil(longest_ms), 0), order: "longest" });
  return { ...found, traces: found.traces.filter((one) => one.at_ms + one.took_ms >= range.since_ms) };
}

export const period = {
  id: "period",
  title: "What happened",
  hidden: true,
  within: overview,
  every: 30_000,
  isPending: failureOf,
  load(scope) {
    const [range, { prefix }] = [rangeOf(scope), scope.me];
    const stats = orNote(admin("stats.list", { tenant: scope.asked, prefix, ...range.bounds }));
    return Promise.all([
      stats,
      ...["losses", "timeouts"].map((kind) => loadRecords(scope, kind, widened(range), { prefix, limit: SHOWN })),
      stats.then((found) => orNote(loadOverlapping(scope, widened(range), found))),
    ]);
  },
  view(scope, parts) {
    const [[stats, lost, timeouts, { traces, more }], range] = [parts, rangeOf(scope)];
    const failure = failureOf(parts);
    if (failure) return [rangeChoice(scope, range), noHistory(failure.message)];
    const link = (text, id) => h("a", { href: scope.to(id, range.params) }, text);
    const panels = [contendedPanel(scope, stats.contended.slice(0, SHOWN), range), stats.total && latencyPanel(stats.total, range)];
    return [
      rangeChoice(scope, range),
      gapNotice(stats.gaps),
      stats.total && [totals(stats.total), link("Charts of this period →", "overview")],
      h("div", { class: "panels", "data-key": "panels" }, panels),
      panel("Lost locks", lossTable(scope, lost, range), lost.cursor && link("All lost locks →", "losses"), dropped(lost)),
      panel("Timed-out waits", timeoutTable(scope, timeouts, range), timeouts.cursor && link("All timeouts →", "losses"), dropped(timeouts)),
      panel("Slowest traces", traceTable(scope, traces.slice(0, SHOWN)), traces.length > SHOWN && link("All traces →", "traces"), more && searchLimit()),
      hint("Totals and contended locks are kept in steps of up to an hour, so they can include some time around this period. The " +
        "lists include 10 seconds on each side."),
    ];
  },
};
