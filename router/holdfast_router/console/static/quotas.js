// The Quotas page, which shows the usage of each quota, and recent delays and refusals.

import { bar, counted, h, hint, note, number, panel, table } from "./dom.js";
import { rateUse, reasonOf, refusals } from "./outcomes.js";
import { chartNotice, chartRange, rangeChoice, rangeOf } from "./range.js";
import { QUOTAS } from "./tenant_forms.js";
import { tenantActions } from "./tenants.js";
import { incomplete, loadUsage } from "./usage.js";

function failureTable(caption, counts) {
  const timeouts = counts.timeouts ? [["wait timed out", counts.timeouts]] : [];
  const all = [...refusals(counts).map(([outcome, count]) => [reasonOf(outcome), count]), ...timeouts];
  const rows = all.map(([why, count]) => ({ key: why, cells: [why, h("span", { class: "bad" }, number(count))] }));
  return table(caption, [["Reason"], ["Operations", "figure"]], rows, "Nothing was refused or timed out.", { matrix: true });
}

/** Return the table of the quotas, with their use now and their highest use in the chart's range. */
function quotaTable({ tenant, used, held_quota: held, rate_quota, has_rates, chart }, range) {
  const [, waiters, sessions] = used ?? [];
  const amounts = { rate: has_rates ? rateUse({ rate_quota }) : null, held, waiters, sessions };
  const peaks = chart?.total ? { ...chart.total.peak, rate: chart.peak_rate } : {};
  const rows = Object.entries(QUOTAS).map(([name, label]) => {
    const [amount = null, peak = null, limit] = [amounts[name], peaks[name], tenant.quotas[name]];
    const figures = [amount, peak, limit].map((value) => (value === null ? "" : number(value)));
    return { key: name, cells: [`${label} (${name})`, ...figures, amount === null ? "" : bar(amount, limit)] };
  });
  const columns = [["Quota"], ["Used now", "figure"], [`Peak ${range.within}`, "figure"], ["Limit", "figure"], ["Utilization", "part"]];
  return table("Quotas", columns, rows, "");
}

/** Return a notice if renewals use more than half of the tenant's rate. */
export function renewalWarning(usage) {
  const part = usage?.quotas?.rate.limit ? usage.renewal_rate / usage.quotas.rate.limit : 0;
  const cause = h("strong", {}, `Renewals use ${number(Math.round(100 * part))} % of the rate.`);
  return part > 0.5 && h("p", { class: "note warn", "data-key": "renewals" }, cause, " Hold locks in sessions, or use a longer TTL.");
}

/** Return a notice for each quota that has delayed calls in the chart's range. A router of 0.12.0 sends no `delays`. */
const delayWarnings = ({ delays = {} }, range) =>
  Object.entries(delays).map(([quota, count]) =>
    h("p", { class: "note warn delays", "data-key": `delays-${quota}` }, h("strong", {}, `The quota “${quota}” has delayed calls ${range.within}.`),
      ` Operations had to wait and try again ${counted(count, "time")}. A call that then succeeds is not counted as refused.`));

export const quotas = {
  id: "quotas",
  title: "Quotas",
  every: 10_000,
  range: chartRange,
  load: loadUsage,
  view(scope, usage) {
    const [{ tenant, chart }, range] = [scope.activity, rangeOf(scope)];
    const mayEdit = scope.me.operator && scope.me.role !== "read";
    const lately = chart && !chart.note && panel(`Refusals and timeouts ${range.within}`, failureTable("Recent refusals", chart.totals));
    const ever = usage && (note(usage) || failureTable("All refusals", { ...usage.refusals, timeouts: usage.timeouts }));
    return [
      h(
        "div",
        { class: "toolbar" },
        h("p", { class: "lead" }, `Plan ${tenant.plan}, weight ${tenant.weight}.`, !mayEdit && " Only the cluster's operator can change quotas."),
        mayEdit && tenantActions(scope, tenant),
      ),
      chart && [rangeChoice(scope, range), chartNotice(chart), delayWarnings(chart, range)],
      renewalWarning(usage),
      scope.me.prefix !== "" && h("p", { class: "note", "data-key": "prefix" },
        "“Used now” and “Peak” are blank, because they cover all of the tenant's locks and this key has a prefix. Sign in with a key without a prefix to see them."),
      quotaTable(scope.activity, range),
      hint("A due renewal counts as a tenth of an operation. The rate is also charged for lists, notifications and large reads. " +
        "Offers of work, records of jobs' runs and fencing gates count as held locks here. A session counts once, however many groups it uses. " +
        "Peaks are measured every 10 seconds by default, so a shorter burst shows only in the delays and refusals that it causes."),
      h("div", { class: "panels", "data-key": "panels" }, lately, ever && panel("All refusals and timeouts", incomplete(usage), ever)),
    ];
  },
};
