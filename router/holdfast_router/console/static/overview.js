// The Overview page of a tenant.

import { activityCharts, contendedPanel, latencyPanel, periodLink } from "./activity.js";
import { contendedTable, loadContended } from "./contention.js";
import { h, panel } from "./dom.js";
import { expiryWarning } from "./keys.js";
import { loadProblems, problems } from "./problems.js";
import { renewalWarning } from "./quotas.js";
import { chartNotice, chartRange, rangeChoice, rangeOf } from "./range.js";
import { loadUsage, timesPanel } from "./usage.js";

const CONTENDED_SHOWN = 5;
const CONTENDED_CHECKED = 50;

function past(scope) {
  const [{ chart }, range] = [scope.activity, rangeOf(scope)];
  // The charts cover all lock names, so keys that are limited to a prefix do not get them.
  if (!chart) return periodLink(scope, rangeOf(scope, "24h"));
  const panels = [contendedPanel(scope, chart.contended.slice(0, CONTENDED_SHOWN), range), chart.total && latencyPanel(chart.total, range)];
  return [
    rangeChoice(scope, range),
    chartNotice(chart),
    !chart.note && [activityCharts(scope, range), h("div", { class: "panels", "data-key": "range-panels" }, panels), periodLink(scope, range)],
  ];
}

export const overview = {
  id: "overview",
  title: "Overview",
  every: 10_000,
  range: chartRange,
  load: (scope) => Promise.all([loadContended(scope, CONTENDED_CHECKED), loadUsage(scope), loadProblems(scope)]),
  view(scope, [contended, usage, found]) {
    const first = { ...contended, locks: contended.locks?.slice(0, CONTENDED_SHOWN) };
    const top = panel("Contended now", contendedTable(scope, first, { brief: true }));
    return [
      problems(scope, found, contended),
      expiryWarning(scope, scope.activity.tenant),
      renewalWarning(usage),
      past(scope),
      h("div", { class: "panels", "data-key": "panels" }, top, usage && timesPanel(usage)),
    ];
  },
};
