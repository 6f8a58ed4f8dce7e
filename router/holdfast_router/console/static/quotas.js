// Quotas: how much of each is used, and what was refused lately.

import { bar, h, hint, note, number, panel, table } from "./dom.js";
import { recent, refusals } from "./overview.js";
import { loadUsage } from "./usage.js";

const REFUSALS = {
  rate: "rate used up",
  in_flight: "too many in flight",
  held: "too many locks held",
  waiters: "too many waiters",
  sessions: "too many sessions",
  waiters_per_lock: "too many waiters for one lock",
  ttl_ms: "TTL too long",
  metadata_bytes: "metadata too large",
  administration: "too many administrators' requests",
  overloaded: "overload",
  forbidden: "the key lacks the right",
};

function refusalTable(caption, unit, counts) {
  const rows = counts
    .filter(([, count]) => count)
    .map(([why, count]) => ({ key: why, cells: [why, h("span", { class: "bad" }, number(count))] }));
  return table(caption, [["Why"], [unit, "figure"]], rows, "Nothing was refused.", { matrix: true });
}

function allRefusals(usage) {
  const counts = Object.entries(usage.refusals ?? {}).map(([quota, count]) => [REFUSALS[quota] ?? quota, count]);
  return panel("Refused since the start, in the whole cluster", note(usage) || refusalTable("All refusals", "Requests", counts));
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
    // This router's own rate is fresher, but only a part when there are others.
    const rate = routers > 1 && usage?.quotas ? usage.quotas.rate.used : recent(scope.activity).admitted;
    const totals = [
      row("Operations per second (rate)", scope.me.prefix ? undefined : rate, limits.rate),
      row("Locks held (held)", held, limits.held),
      row("Acquires that wait (waiters)", waiting, limits.waiters),
      row("Sessions, counted in each of their groups (sessions)", sessions, limits.sessions),
      row("Operations at once after a pause (burst)", undefined, limits.burst),
      row("Operations in flight (in_flight)", undefined, limits.in_flight),
      row("Acquires that wait for one lock (waiters_per_lock)", undefined, limits.waiters_per_lock),
      row("Longest TTL, ms (ttl_ms)", undefined, limits.ttl_ms),
      row("Metadata of a lock or session, bytes (metadata_bytes)", undefined, limits.metadata_bytes),
    ];
    const minutes = Math.round((kept * every_ms) / 60_000);
    const lately = panel(
      `Refused in the last ${minutes} minutes, by this router`,
      refusalTable("Recent refusals", "Operations", refusals(samples).map(({ name, operations }) => [name, operations])),
      hint("Without refusals for too many locks, waiters or sessions. One request may carry many operations."),
    );
    return [
      h("p", { class: "lead" }, `Plan ${tenant.plan}, weight ${tenant.weight}. The operator of the cluster changes quotas.`),
      table("Quotas", [["Quota"], ["Used now", "figure"], ["Limit", "figure"], ["Part", "part"]], totals, ""),
      h("div", { class: "panels" }, !scope.me.prefix && lately, usage && allRefusals(usage)),
    ];
  },
};
