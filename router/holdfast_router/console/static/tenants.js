// The operator's Tenants page, which lists all tenants and their current activity.

import { ask, query } from "./api.js";
import { ACTIONS, bar, field, h, number } from "./dom.js";
import { partial, reasonOf, refusals, summed } from "./outcomes.js";
import { createTenant, editQuotas } from "./tenant_forms.js";
import { loadTenants, tenantTable } from "./tenant_table.js";

export const tenants = {
  id: "tenants",
  title: "Tenants",
  about: "cluster",
  every: 4000,
  load: (scope) => loadTenants(scope, (cursor) => ask("GET", query("tenants", { cursor }))),
  view(scope, found) {
    const open = (event) => {
      event.preventDefault();
      location.hash = scope.about(event.target.elements.tenant.value);
    };
    const mayEdit = scope.me.role === "admin";
    const amount = (value, limit, counted = value) => (value === undefined ? "–" : [number(value), bar(counted, limit)]);
    const hasPools = found.tenants.some(({ tenant }) => tenant.pool);
    const rows = found.tenants
      .filter(({ tenant }) => tenant.number)
      .map(({ tenant, used, held_quota, recent }) => {
        const { admitted, refused, timeouts } = summed(recent);
        const [held, waiting, sessions] = used ?? [];
        return {
          key: tenant.id,
          values: { pool: tenant.pool, plan: tenant.plan, admitted, refused, timeouts, held, waiting, sessions },
          cells: [
            [h("a", { href: scope.about(tenant.id) }, tenant.id), tenant.state !== "active" && h("span", { class: "warn" }, ` ${tenant.state}`)],
            ...(hasPools ? [tenant.pool] : []),
            tenant.plan,
            amount(admitted, tenant.quotas.rate),
            [
              h("span", { class: refused ? "bad" : null }, number(refused)),
              refusals(recent).map(([outcome]) => h("small", { class: "below" }, " ", reasonOf(outcome))),
            ],
            h("span", { class: timeouts ? "bad" : null }, number(timeouts)),
            amount(held, tenant.quotas.held, held_quota),
            amount(waiting, tenant.quotas.waiters),
            amount(sessions, tenant.quotas.sessions),
            mayEdit &&
              h("button", { type: "button", "aria-label": `Edit quotas of ${tenant.id}`, onclick: () => editQuotas(scope, tenant) }, "Edit quotas …"),
          ],
        };
      });
    const columns = [
      ["Tenant", null, "id"], ...(hasPools ? [["Pool", null, "pool"]] : []), ["Plan", null, "plan"],
      ["Operations/s", "figure", "admitted"], ["Refused/s", "figure", "refused"],
      ["Timeouts/s", "figure", "timeouts"], ["Locks held", "figure", "held"], ["Waiting", "figure", "waiting"],
      ["Sessions", "figure", "sessions"], ACTIONS,
    ];
    return [
      h(
        "form",
        { class: "filters", role: "search", onsubmit: open },
        field("Open tenant", h("input", { type: "search", name: "tenant", required: true, "aria-keyshortcuts": "/" })),
        h("button", {}, "Open"),
        mayEdit && h("button", { type: "button", class: "primary", onclick: () => createTenant(scope) }, "Create tenant …"),
      ),
      partial(found.parts.find((part) => part.coverage.missing)?.coverage, "The rates"),
      tenantTable(scope, "Tenants", columns, rows),
    ];
  },
};
