// The operator's Tenants page, which lists all tenants and their current activity.

import { ask, query } from "./api.js";
import { bar, field, h, number, table } from "./dom.js";
import { refusals } from "./overview.js";

export const tenants = {
  id: "tenants",
  title: "Tenants",
  about: "cluster",
  every: 4000,
  async load(scope) {
    const found = { tenants: [], cursor: "" };
    scope.kept.pages ??= 1;
    for (let at = 0; at === 0 || (found.cursor && at < scope.kept.pages); at += 1) {
      const page = await ask("GET", query("tenants", { cursor: found.cursor }));
      Object.assign(found, page, { tenants: [...found.tenants, ...page.tenants] });
    }
    return found;
  },
  view(scope, found) {
    const open = (event) => {
      event.preventDefault();
      location.hash = scope.about(event.target.elements.tenant.value);
    };
    const more = () => {
      scope.kept.pages += 1;
      scope.reload();
    };
    const amount = (value, limit) => (value === undefined ? "–" : [number(value), bar(value, limit)]);
    const rows = found.tenants
      .filter(({ tenant }) => tenant.number)
      .map(({ tenant, used, samples }) => {
        const latest = samples.filter(([at]) => at > found.now - found.averaged);
        const rate = (pick) =>
          (latest.reduce((sum, [, counts]) => sum + pick(counts), 0) * 1000) / (found.averaged * found.every_ms);
        const refused = rate(([, ...refused]) => refused.reduce((one, other) => one + other));
        const [held, waiting, sessions] = used ?? [];
        return {
          key: tenant.id,
          cells: [
            [h("a", { href: scope.about(tenant.id) }, tenant.id), tenant.state !== "active" && h("span", { class: "warn" }, ` ${tenant.state}`)],
            tenant.plan,
            amount(rate(([admitted]) => admitted), tenant.quotas.rate),
            [
              h("span", { class: refused ? "bad" : null }, number(refused)),
              refusals(latest).map(({ name }) => h("small", { class: "below" }, name)),
            ],
            amount(held, tenant.quotas.held),
            amount(waiting, tenant.quotas.waiters),
            amount(sessions, tenant.quotas.sessions),
          ],
        };
      });
    const columns = [
      ["Tenant"], ["Plan"], ["Operations/s", "figure"], ["Refused/s", "figure"], ["Locks held", "figure"], ["Waiting", "figure"],
      ["Sessions", "figure"],
    ];
    return [
      h(
        "form",
        { class: "filters", role: "search", onsubmit: open },
        field("Open tenant", h("input", { type: "search", name: "tenant", required: true, "aria-keyshortcuts": "/" })),
        h("button", {}, "Open"),
      ),
      table("Tenants", columns, rows, "There are no tenants. To create a tenant, run: holdfast tenant create NAME"),
      found.cursor && h("button", { type: "button", onclick: more }, "Show more"),
    ];
  },
};
