// The operator's Tenants page, which lists all tenants with their activity in a time range and at present.

import { ask, query } from "./api.js";
import { ACTIONS, bar, field, h, number, own } from "./dom.js";
import { partial, rateUse, reasonOf, refusals, summed } from "./outcomes.js";
import { rangeChoice } from "./range.js";
import { createTenant, editQuotas, resumeTenant, suspendTenant } from "./tenant_forms.js";
import { loadTenants, tenantTable } from "./tenant_table.js";
import { NO_COUNTS, loadTotals, tenantsRange, totalsChart } from "./totals.js";
import { searchForm } from "./view.js";

export function tenantActions(scope, tenant) {
  const button = (text, label, work) =>
    h("button", { type: "button", "aria-label": `${label} ${tenant.id}`, onclick: () => work(scope, tenant) }, `${text} …`);
  const state = tenant.state === "active" ? button("Suspend", "Suspend", suspendTenant) : button("Resume", "Resume", resumeTenant);
  return h("span", { class: "row-actions" }, button("Edit quotas", "Edit quotas of", editQuotas), state);
}

const textOf = (scope) => scope.params.text?.trim() ?? "";

export const tenants = {
  id: "tenants",
  title: "Tenants",
  about: "cluster",
  every: 4000,
  isPending: ({ totals }) => totals.note?.status === 429,
  async load(scope) {
    const read = (cursor) => ask("GET", query("tenants", { cursor, text: textOf(scope) }));
    const [found, totals] = await Promise.all([loadTenants(scope, read), loadTotals(scope)]);
    return { ...found, totals };
  },
  search: (scope) =>
    searchForm(scope, [
      field("Id or name", h("input", { type: "search", name: "text", value: textOf(scope), maxlength: 256, "aria-keyshortcuts": "/" })),
      h("button", {}, "Search"),
      scope.me.role !== "read" && h("button", { type: "button", class: "primary", onclick: () => createTenant(scope) }, "Create tenant …"),
    ]),
  view(scope, found) {
    const mayEdit = scope.me.role !== "read";
    const amount = (value, limit, counted = value) => (value === undefined ? "–" : [number(value), bar(counted, limit)]);
    const hasPools = found.tenants.some(({ tenant }) => tenant.pool);
    const hasRates = found.parts.every((part) => part.has_rates);
    const [range, { sums }] = [tenantsRange(scope), found.totals];
    const link = ({ id }) => h("a", { href: scope.to("overview", { tenant: id, ...range.params }), "data-match": textOf(scope) !== "" }, id);
    const hasSums = Object.keys(sums?.steps ?? {}).length > 0;
    const failures = (count, isKnown = hasRates) => (isKnown ? h("span", { class: count ? "bad" : null }, number(count)) : "–");
    const reasons = (amounts) => refusals(amounts).map(([outcome]) => h("small", { class: "below" }, " ", reasonOf(outcome)));
    const rows = found.tenants
      .filter(({ tenant }) => tenant.number)
      .map(({ tenant, used, held_quota, waiting, rate_quota, recent }) => {
        const { refused, timeouts } = summed(recent);
        const rate = rateUse({ rate_quota });
        const [held, waiters, sessions] = used ?? [];
        const [operations, causes, losses] = sums?.tenants.get(tenant.id) ?? NO_COUNTS;
        const past = { operations, refusals: summed(causes).refused, losses };
        return {
          key: tenant.id,
          values: { display: tenant.display, pool: tenant.pool, plan: tenant.plan, admitted: rate, refused, timeouts, held, waiting, sessions, ...past },
          cells: [
            [link(tenant), tenant.state !== "active" && h("span", { class: "below warn" }, ` ${tenant.state}`)],
            tenant.display !== tenant.id && own(tenant.display),
            ...(hasPools ? [tenant.pool] : []),
            tenant.plan,
            hasSums ? number(operations) : "–",
            [failures(past.refusals, hasSums), reasons(causes)],
            failures(losses, hasSums),
            amount(hasRates ? rate : undefined, tenant.quotas.rate),
            [failures(refused), reasons(recent)],
            failures(timeouts),
            amount(held, tenant.quotas.held, held_quota),
            amount(used ? waiting : undefined, tenant.quotas.waiters, waiters),
            amount(sessions, tenant.quotas.sessions),
            mayEdit && tenantActions(scope, tenant),
          ],
        };
      });
    const columns = [
      ["Tenant", null, "id"], ["Name", null, "display"], ...(hasPools ? [["Pool", null, "pool"]] : []), ["Plan", null, "plan"],
      ["Operations", "figure", "operations"], ["Refusals", "figure", "refusals"], ["Lost locks", "figure", "losses"],
      ["Operations/s", "figure present", "admitted"], ["Refused/s", "figure", "refused"],
      ["Timeouts/s", "figure", "timeouts"], ["Locks held", "figure", "held"], ["Waiting", "figure", "waiting"],
      ["Sessions", "figure", "sessions"], ACTIONS,
    ];
    return [
      rangeChoice(scope, range),
      totalsChart(scope, found.totals),
      partial(found.parts.find((part) => part.coverage.missing)?.coverage, "The rates"),
      tenantTable(scope, "Tenants", columns, rows, textOf(scope) ? "No tenant matches." : undefined),
    ];
  },
};
