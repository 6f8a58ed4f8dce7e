// The Usage page, which shows each tenant's billable usage and its wait and hold times.

import { admin, orNote } from "./api.js";
import { elapsed, facts, h, hint, note, number, panel, table } from "./dom.js";
import { ending } from "./lock.js";
import { summed } from "./outcomes.js";
import { loadTenants, tenantTable } from "./tenant_table.js";

const EVERY_MS = 10_000;
const TIMES = [["wait", "Wait"], ["hold", "Hold"], ["handover", "Hand-over"]];
const hours = new Intl.NumberFormat("en", { minimumFractionDigits: 3, maximumFractionDigits: 3 });

const lockHours = (usage) => hours.format(usage.lock_ms / 3_600_000);
const percentile = (times, which) => (times.count ? elapsed(times[which]) : "–");
const counted = (counts) => Object.entries(counts).filter(([, count]) => count).sort(([, one], [, other]) => other - one);

const FIGURES = { reads: "reads", rate: "rates", refusals: "refusals", handover: "hand-over times", failed: "failed acquires", wait: "wait times" };

/** Return a notice if some figures of these tenants may be too low. */
export function incomplete(...tenants) {
  const names = [...new Set(tenants.flatMap((one) => one?.partial ?? []))].map((name) => FIGURES[name] ?? name);
  const why = names.includes("timeouts") ? "The cluster is below level 5 or a server" : "A server";
  const text = ` ${why} has not reported, so these totals may be too low: ${names.join(", ")}.`;
  return names.length > 0 && h("p", { class: "note warn", "data-key": "incomplete" }, h("strong", {}, "Partial figures."), text);
}

/** Load the usage of the page's tenant, or a note if it is unavailable. Return null if the key may not see the usage. */
export async function loadUsage(scope) {
  if (!usage.allowed(scope.me)) return null;
  return orNote(admin("usage.list", { tenant: scope.asked }).then(({ tenants }) => tenants[0]));
}

export function timesPanel(usage) {
  const row = ([key, name]) => ({
    key,
    cells: [name, percentile(usage[key], "p50_ms"), percentile(usage[key], "p99_ms"), number(usage[key].count)],
  });
  const columns = [["Time"], ["p50 up to", "figure"], ["p99 up to", "figure"], ["Count", "figure"]];
  return panel("Cumulative timings", note(usage) || table("Times", columns, TIMES.map(row), "", { matrix: true }));
}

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

function ofOne(usage) {
  const totals = [
    ["Lock-hours", lockHours(usage)], ["Grants", number(usage.grants)], ["Writes", number(usage.writes)], ["Reads", number(usage.reads)],
    ["Timeouts", number(usage.timeouts)], ["Refused", number(summed(usage.refusals).refused)],
  ];
  const ends = counted(usage.ended).map(([reason, count]) => ({ key: reason, cells: [ending(reason), number(count)] }));
  const ended = table("Ended holds", [["Reason"], ["Holds", "figure"]], ends, "No holds have ended yet.", { matrix: true });
  return [facts(totals, "large"), h("div", { class: "panels" }, timesPanel(usage), panel("How holds ended", ended))];
}

export const usage = {
  id: "usage",
  title: "Usage",
  about: "both",
  every: EVERY_MS,
  // The totals cover all lock names, so keys that are limited to a prefix cannot use this page.
  allowed: (me) => !me.prefix,
  load: (scope) => (scope.tenant ? loadUsage(scope) : orNote(loadAll(scope))),
  view: (scope, found) =>
    note(found) || [
      scope.tenant ? incomplete(found) : incomplete(...found.tenants),
      scope.tenant ? ofOne(found) : ofAll(scope, found),
      hint("Totals survive restarts and never decrease. For billing, use the difference between two readings of ",
        h("code", {}, "holdfast usage --json"), ". Hand-overs are counted since each node's last restart."),
    ],
};
