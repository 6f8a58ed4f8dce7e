// The Quotas page, which shows the usage of each quota and recent refusals.

import { bar, h, hint, note, number, panel, table } from "./dom.js";
import { recent, refusals } from "./overview.js";
import { loadUsage } from "./usage.js";

const REFUSALS = {
  rate: "rate limit exceeded",
  in_flight: "too many in flight",
  held: "too many locks held",
  waiters: "too many waiters",
  sessions: "too many sessions",
  waiters_per_lock: "too many waiters for one lock",
  ttl_ms: "TTL too long",
  metadata_bytes: "metadata too large",
  administration: "too many admin requests",
  overloaded: "overload",
  forbidden: "permission denied",
};

function refusalTable(caption, unit, counts) {
  const rows = counts
    .filter(([, count]) => count)
    .map(([why, count]) => ({ key: why, cells: [why, h("span", { class: "bad" }, number(count))] }));
  return table(caption, [["Reason"], [unit, "figure"]], rows, "Nothing was refused.", { matrix: true });
}

function allRefusals(usage) {
  const counts = Object.entries(usage.refusals ?? {}).map(([quota, count]) => [REFUSALS[quota] ?? quota, count]);
  return panel("Total refusals in the whole cluster", note(usage) || refusalTable("All refusals", "Requests", counts));
}

export const quotas = {
  id: "quotas",
  title: "Quotas",
  every: 10_000,
  load: loadUsage,
  view(scope, usage) {
    const { tenant, used, samples, kept, every_ms, routers } = scope.activity;
    const limits = tenant.quotas;
    const [held, waiting, sessions] = used ?? [];
    const row = (name, amount, limit) => ({
      key: name,
      cells: [name, amount === undefined ? "" : number(amount), number(limit), amount === undefined ? "" : bar(amount, limit)],
    });
    // This router's rate is more recent, but it is only part of the total if there are other routers.
    const rate = routers > 1 && usage?.quotas ? usage.quotas.rate.used : recent(scope.activity).admitted;
    const totals = [
      row("Operations per second (rate)", scope.me.prefix ? undefined : rate, limits.rate),
      row("Locks held (held)", held, limits.held),
      row("Waiting acquires (waiters)", waiting, limits.waiters),
      row("Sessions, counted once per group that they use (sessions)", sessions, limits.sessions),
      row("Operations in a burst (burst)", undefined, limits.burst),
      row("Operations in flight (in_flight)", undefined, limits.in_flight),
      row("Waiting acquires per lock (waiters_per_lock)", undefined, limits.waiters_per_lock),
      row("Longest TTL, ms (ttl_ms)", undefined, limits.ttl_ms),
      row("Metadata of a lock or session, bytes (metadata_bytes)", undefined, limits.metadata_bytes),
    ];
    const minutes = Math.round((kept * every_ms) / 60_000);
    const lately = panel(
      `Refused in the last ${minutes} minutes, by this router`,
      refusalTable("Recent refusals", "Operations", refusals(samples).map(({ name, operations }) => [name, operations])),
      hint("Refusals for too many locks, waiters or sessions are not included. One request may contain many operations."),
    );
    return [
      h("p", { class: "lead" }, `Plan ${tenant.plan}, weight ${tenant.weight}. Only the cluster's operator can change quotas.`),
      table("Quotas", [["Quota"], ["Used now", "figure"], ["Limit", "figure"], ["Utilization", "part"]], totals, ""),
      h("div", { class: "panels" }, !scope.me.prefix && lately, usage && allRefusals(usage)),
    ];
  },
};
