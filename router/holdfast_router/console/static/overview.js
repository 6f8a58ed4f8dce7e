// The Overview page of a tenant.

import { chart } from "./chart.js";
import { contendedTable, loadContended } from "./contention.js";
import { duration, h, panel } from "./dom.js";
import { expiryWarning } from "./keys.js";
import { reasonOf, refusals, summed } from "./outcomes.js";
import { loadProblems, problems } from "./problems.js";
import { loadUsage, timesPanel } from "./usage.js";

const CONTENDED_SHOWN = 5;
const CONTENDED_CHECKED = 50;
const RANGES = { "5m": "5 minutes", "1h": "hour", "24h": "24 hours" };
const REFUSAL_KINDS = ["bad", "warn", "other"];

export const rangeOf = (scope) => (Object.hasOwn(RANGES, scope.params.range) ? scope.params.range : "5m");

/** Return the page's time range as the words that follow "last". */
export const rangeName = (scope) => RANGES[rangeOf(scope)];

/** Return the links that select the time range of a page, and a notice if the record of that range is incomplete. */
export function rangeChoice(scope, id) {
  const { lost_ms } = scope.activity.chart;
  const link = ([range, name]) =>
    h("li", {}, h("a", { href: scope.to(id, { range }), "aria-current": range === rangeOf(scope) ? "true" : null }, `Last ${name}`));
  return [
    h("ul", { class: "ranges", "aria-label": "Time range" }, Object.entries(RANGES).map(link)),
    lost_ms !== null &&
      h("p", { class: "note warn", "data-key": "lost" }, h("strong", {}, "Partial history."), ` Until ${duration(lost_ms)} ago, ` +
        "operations may be missing, because a router has stopped or had no room for this tenant's history."),
  ];
}

/** Return one series for each of the most frequent reasons for refusals, and one for all others. */
function refusalSeries({ totals }, rate) {
  const all = refusals(totals).map(([outcome]) => outcome);
  if (!all.length) return [{ name: "Refused", kind: "bad", values: rate(() => 0) }];
  const named = all.length > REFUSAL_KINDS.length ? REFUSAL_KINDS.length - 1 : all.length;
  const groups = all.slice(0, named).map((outcome) => [reasonOf(outcome), [outcome]]);
  if (named < all.length) groups.push(["other reasons", all.slice(named)]);
  return groups.map(([name, outcomes], at) => ({
    name,
    kind: REFUSAL_KINDS[at],
    values: rate((rates) => outcomes.reduce((sum, outcome) => sum + (rates[outcome] ?? 0), 0)),
  }));
}

function charts(scope) {
  const found = scope.activity.chart;
  const span = { name: rangeName(scope), step_ms: found.step_ms };
  const rate = (pick) => found.rates.map((rates) => rates && pick(rates));
  const used = (at) => found.used.map((amounts) => amounts?.[at] ?? null);
  const one = (title, kind, values) => chart(title, [{ name: title, kind, values }], span);
  return h(
    "div",
    { class: "charts", "data-key": "charts" },
    one("Operations per second", "main", rate((rates) => summed(rates).admitted)),
    chart("Refused per second", refusalSeries(found, rate), span, { legend: refusals(found.totals).length > 0 }),
    one("Timeouts per second", "bad", rate((rates) => summed(rates).timeouts)),
    one("Locks held", "main", used(0)),
    one("Waiting for a lock", "warn", used(1)),
    one("Sessions", "main", used(2)),
  );
}

export const overview = {
  id: "overview",
  title: "Overview",
  every: 10_000,
  range: rangeOf,
  load: (scope) => Promise.all([loadContended(scope, CONTENDED_CHECKED), loadUsage(scope), loadProblems(scope)]),
  view(scope, [contended, usage, found]) {
    const first = { ...contended, locks: contended.locks?.slice(0, CONTENDED_SHOWN) };
    const top = panel("Most contended locks", contendedTable(scope, first, { brief: true }));
    return [
      problems(scope, found, contended),
      expiryWarning(scope, scope.activity.tenant),
      // The charts cover all lock names, so keys that are limited to a prefix do not get them.
      scope.activity.chart && [rangeChoice(scope, "overview"), charts(scope)],
      h("div", { class: "panels", "data-key": "panels" }, top, usage && timesPanel(usage)),
    ];
  },
};
