// The page that a click on a chart opens: the contended locks, losses, timeouts and slowest traces of a period.

import { contendedPanel, latencyPanel } from "./activity.js";
import { admin, failureOf, orNote } from "./api.js";
import { periodText } from "./axes.js";
import { elapsed, facts, h, hint, number, panel } from "./dom.js";
import { dropped, loadRecords, lossTable, timeoutTable } from "./losses.js";
import { summed } from "./outcomes.js";
import { overview } from "./overview.js";
import { between, gapNotice, noHistory, rangeChoice, rangeOf } from "./range.js";
import { loadTraces, searchLimit, traceTable } from "./traces.js";

const SHOWN = 5;
const USUAL_WAIT_MS = 60_000;

/** Return the whole steps that overlap a range. The history has totals only for those, so the lists must cover them too. */
function inWholeSteps(range, step_ms = 1) {
  const since_ms = Math.floor(range.since_ms / step_ms) * step_ms;
  return rangeOf({ params: between(since_ms, Math.ceil(range.until_ms / step_ms) * step_ms) });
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
  async load(scope) {
    const [range, { prefix }] = [rangeOf(scope), scope.me];
    const stats = await orNote(admin("stats.list", { tenant: scope.asked, prefix, ...range.bounds }));
    const covered = inWholeSteps(range, stats.step_ms);
    return Promise.all([
      { ...stats, covered },
      ...["losses", "timeouts"].map((kind) => loadRecords(scope, kind, covered, { prefix, limit: SHOWN })),
      orNote(loadOverlapping(scope, covered, stats)),
    ]);
  },
  view(scope, parts) {
    const [[stats, lost, timeouts, { traces, more }], range] = [parts, rangeOf(scope)];
    const failure = failureOf(parts);
    if (failure) return [rangeChoice(scope, range), noHistory(failure.message)];
    const { covered } = stats;
    const link = (text, id) => h("a", { href: scope.to(id, covered.params) }, text);
    const panels = [contendedPanel(scope, stats.contended.slice(0, SHOWN), covered, lost.gaps), stats.total && latencyPanel(stats.total, covered)];
    return [
      rangeChoice(scope, range),
      gapNotice(stats.gaps),
      h("p", { class: "covered" }, "This page covers ", h("strong", {}, periodText(covered.since_ms, Math.min(covered.until_ms, Date.now()))),
        `, because the history keeps that time in steps of ${elapsed(stats.step_ms)}.`),
      stats.total && [totals(stats.total), link("Charts of this period →", "overview")],
      h("div", { class: "panels", "data-key": "panels" }, panels),
      panel("Lost locks", lossTable(scope, lost, covered), lost.cursor && link("All lost locks →", "losses"), dropped(lost)),
      panel("Timed-out waits", timeoutTable(scope, timeouts, covered), timeouts.cursor && link("All timeouts →", "losses"), dropped(timeouts)),
      panel("Slowest traces", traceTable(scope, traces.slice(0, SHOWN)), traces.length > SHOWN && link("All traces →", "traces"), more && searchLimit()),
      timeouts.records.some((one) => one.reason === "cancelled") && hint("The total of timeouts omits the waits that were cancelled."),
    ];
  },
};
