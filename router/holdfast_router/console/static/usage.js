// The Usage page, which shows each tenant's billable usage by day and in total, and its wait and hold times.

import { timesTable } from "./activity.js";
import { admin, orNote } from "./api.js";
import { byDay, dayChoice, loadDays, lockHours } from "./days.js";
import { absolute, elapsed, facts, h, hint, note, number, panel, table } from "./dom.js";
import { ending } from "./lock.js";
import { summed } from "./outcomes.js";
import { loadTenants, tenantTable } from "./tenant_table.js";

const EVERY_MS = 10_000;
const TIMES = [["wait", "Wait"], ["hold", "Hold"], ["handover", "Hand-over"]];

const percentile = (times, which) => (times.count ? elapsed(times[which]) : "–");
const counted = (counts) => Object.entries(counts).filter(([, count]) => count).sort(([, one], [, other]) => other - one);

const FIGURES = { reads: "reads", rate: "rates", refusals: "refusals", handover: "hand-over times" };

/** Return a notice if some figures of these tenants may be too low. */
export function incomplete(...tenants) {
  const names = [...new Set(tenants.flatMap((one) => one?.partial ?? []))].map((name) => FIGURES[name] ?? name);
  const text = ` A server has not reported, so these totals may be too low: ${names.join(", ")}.`;
  return names.length > 0 && h("p", { class: "note warn", "data-key": "incomplete" }, h("strong", {}, "Partial figures."), text);
}

/** Load the usage of the page's tenant, or a note if it is unavailable. Return null if the key may not see the usage. */
export async function loadUsage(scope) {
  if (!usage.allowed(scope.me)) return null;
  return orNote(admin("usage.list", { tenant: scope.asked }).then(({ tenants }) => tenants[0]));
}

export const timesPanel = (usage) =>
  panel("Times since the tenant was created", note(usage) || timesTable("Times", Object.fromEntries(TIMES), usage));

const loadAll = (scope) => loadTenants(scope, (cursor) => admin("usage.list", { cursor }));

function ofAll(scope, { tenants }) {
  const rows = tenants.map((one) => ({
    key: one.tenant,
    values: { ...one, ...Object.fromEntries(TIMES.map(([key]) => [key, one[key].p99_ms])), refused: summed(one.refusals).refused },
    cells: [
      h("a", { href: scope.to("usage", { tenant: one.tenant }) }, one.tenant),
      lockHours(one),
      ...[one.grants, one.writes, one.reads].map(number),
      ...TIMES.map(([key]) => percentile(one[key], "p99_ms")),
      h("span", { class: one.timeouts ? "bad" : null }, number(one.timeouts)),
      counted(one.refusals).map(([quota, count], at) => h("span", { class: "bad" }, at > 0 && ", ", `${quota} ${number(count)}`)),
    ],
  }));
  const figures = {
    lock_ms: "Lock-hours", grants: "Grants", writes: "Writes", reads: "Reads", wait: "Wait p99", hold: "Hold p99",
    handover: "Hand-over p99", timeouts: "Timeouts",
  };
  const columns = [
    ["Tenant", null, "id"], ...Object.entries(figures).map(([name, title]) => [title, "figure", name]), ["Refused by", null, "refused"],
  ];
  return tenantTable(scope, "Usage of all tenants", columns, rows);
}

function ofOne(scope, usage) {
  const totals = [
    ["Lock-hours", lockHours(usage)], ["Grants", number(usage.grants)], ["Writes", number(usage.writes)], ["Reads", number(usage.reads)],
    ["Timeouts", number(usage.timeouts)], ["Refused", number(summed(usage.refusals).refused)],
  ];
  const ends = counted(usage.ended).map(([reason, count]) => ({ key: reason, cells: [ending(reason), number(count)] }));
  const ended = table("Ended holds", [["Reason"], ["Holds", "figure"]], ends, "No holds have ended yet.", { matrix: true });
  const title = `Totals since ${absolute(scope.activity.tenant.created_ms)}`;
  return [panel(title, facts(totals, "large")), h("div", { class: "panels" }, timesPanel(usage), panel("How holds ended", ended))];
}

function totals(scope, found) {
  const all = scope.tenant ? [found] : found.tenants;
  const restored_ms = all[0]?.restored_ms;
  return [
    incomplete(...all),
    restored_ms > 0 && h("p", { class: "note" }, `The cluster was restored from a backup, which set these totals back (${absolute(restored_ms)}).`),
    scope.tenant ? ofOne(scope, found) : panel("Totals since each tenant was created", ofAll(scope, found)),
    hint("Totals cover a tenant's whole life, and a restore sets them back. For billing, use the usage by day. A hand-over is the time " +
      "from a release to the next waiter's grant. Hand-overs are counted since each node's last restart."),
  ];
}

export const usage = {
  id: "usage",
  title: "Usage",
  about: "both",
  every: EVERY_MS,
  // The totals cover all lock names, so keys that are limited to a prefix cannot use this page.
  allowed: (me) => !me.prefix,
  async load(scope) {
    if (!scope.tenant) return orNote(loadAll(scope));
    const [found, days] = await Promise.all([loadUsage(scope), loadDays(scope)]);
    return { ...found, days };
  },
  view: (scope, found) => [
    scope.tenant
      ? byDay(scope, found.days)
      : panel("Export", hint("The file has a row for each tenant and day of the chosen period."), dayChoice(scope)),
    note(found) || totals(scope, found),
  ],
};
