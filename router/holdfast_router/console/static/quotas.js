// The Quotas page, which shows the usage of each quota and recent refusals.

import { bar, h, hint, note, number, panel, table } from "./dom.js";
import { reasonOf, refusals, summed } from "./outcomes.js";
import { rangeChoice, rangeName, rangeOf } from "./overview.js";
import { QUOTAS, editQuotas } from "./tenant_forms.js";
import { incomplete, loadUsage } from "./usage.js";

function failureTable(caption, counts) {
  const timeouts = counts.timeouts ? [["wait timed out", counts.timeouts]] : [];
  const all = [...refusals(counts).map(([outcome, count]) => [reasonOf(outcome), count]), ...timeouts];
  const rows = all.map(([why, count]) => ({ key: why, cells: [why, h("span", { class: "bad" }, number(count))] }));
  return table(caption, [["Reason"], ["Operations", "figure"]], rows, "Nothing was refused or timed out.", { matrix: true });
}

export const quotas = {
  id: "quotas",
  title: "Quotas",
  every: 10_000,
  range: rangeOf,
  load: loadUsage,
  view(scope, usage) {
    const { tenant, used, held_quota: held, recent, chart } = scope.activity;
    const [, waiters, sessions] = used ?? [];
    const amounts = { rate: chart ? summed(recent).admitted : undefined, held, waiters, sessions };
    const rows = Object.entries(QUOTAS).map(([name, label]) => {
      const [amount, limit] = [amounts[name], tenant.quotas[name]];
      const isKnown = amount !== undefined && amount !== null;
      return { key: name, cells: [`${label} (${name})`, isKnown ? number(amount) : "", number(limit), isKnown ? bar(amount, limit) : ""] };
    });
    const mayEdit = scope.me.operator && scope.me.role === "admin";
    const lately = chart && panel(`Refusals and timeouts in the last ${rangeName(scope)}`, failureTable("Recent refusals", chart.totals));
    const ever = usage && (note(usage) || failureTable("All refusals", { ...usage.refusals, timeouts: usage.timeouts }));
    return [
      h(
        "div",
        { class: "toolbar" },
        h("p", { class: "lead" }, `Plan ${tenant.plan}, weight ${tenant.weight}.`, !mayEdit && " Only the cluster's operator can change quotas."),
        mayEdit && h("button", { type: "button", onclick: () => editQuotas(scope, tenant) }, "Edit quotas …"),
      ),
      table("Quotas", [["Quota"], ["Used now", "figure"], ["Limit", "figure"], ["Utilization", "part"]], rows, ""),
      hint("Marks, such as offers and the windows of jobs, count as held locks here. A session counts once, however many groups it uses."),
      chart && rangeChoice(scope, "quotas"),
      h("div", { class: "panels", "data-key": "panels" }, lately, ever && panel("All refusals and timeouts", incomplete(usage), ever)),
    ];
  },
};
