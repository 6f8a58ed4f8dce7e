// The Overview page of a tenant.

import { chart } from "./chart.js";
import { contendedTable, loadContended } from "./contention.js";
import { h, panel } from "./dom.js";
import { loadUsage, timesPanel } from "./usage.js";

const RECENT = 3;
const CONTENDED_SHOWN = 5;
const REFUSED = [
  { at: 1, name: "rate limit exceeded", kind: "bad" },
  { at: 2, name: "too many in flight", kind: "warn" },
  { at: 3, name: "overload", kind: "other" },
];

/** Return one row per sample, oldest first. Fill in the samples that the router omitted because nothing changed. Rows from
 * before the router started have no counts. */
function rows(activity) {
  const { samples, now, kept } = activity;
  const found = [];
  let next = 0;
  let used = null;
  for (let at = now - kept + 1; at <= now; at += 1) {
    let counts = at > 0 ? [0, 0, 0, 0] : null;
    for (; next < samples.length && samples[next][0] <= at; next += 1) {
      used = samples[next][2];
      if (samples[next][0] === at) counts = samples[next][1];
    }
    found.push({ counts, used });
  }
  return found;
}

/** Return the operations per second, averaged over several samples because a single sample is noisy. */
export function recent(activity) {
  const last = rows(activity).slice(-RECENT).filter((row) => row.counts);
  const rate = (pick) => (last.reduce((sum, row) => sum + pick(row.counts), 0) * 1000) / (Math.max(last.length, 1) * activity.every_ms);
  return { admitted: rate(([admitted]) => admitted), refused: rate(([, ...refused]) => refused.reduce((a, b) => a + b)) };
}

/** Return the number of refused operations in all samples, by reason. */
export const refusals = (samples) =>
  REFUSED.map(({ at, name }) => ({ name, operations: samples.reduce((sum, [, counts]) => sum + counts[at], 0) })).filter(
    ({ operations }) => operations,
  );

export const overview = {
  id: "overview",
  title: "Overview",
  every: 10_000,
  load: (scope) => Promise.all([loadContended(scope, CONTENDED_SHOWN), loadUsage(scope)]),
  view(scope, [contended, usage]) {
    const { activity } = scope;
    const all = rows(activity);
    const minutes = Math.round((activity.kept * activity.every_ms) / 60_000);
    const rate = (at) => all.map((row) => row.counts && (row.counts[at] * 1000) / activity.every_ms);
    const used = (at) => all.map((row) => row.used?.[at] ?? null);
    const one = (title, kind, values) => chart(title, [{ name: title, kind, values }], minutes);
    const refused = REFUSED.map((one) => ({ ...one, values: rate(one.at) }));
    const charts = h(
      "div",
      { class: "charts" },
      one("Operations per second", "main", rate(0)),
      chart("Refused per second", refused, minutes),
      one("Locks held", "main", used(0)),
      one("Waiting for a lock", "warn", used(1)),
      one("Sessions", "main", used(2)),
      activity.routers > 1 &&
        h("p", { class: "hint" }, `Operation counts cover only this router. The cluster has ${activity.routers} routers.`),
    );
    const top = panel("Most contended locks", contendedTable(scope, contended, { brief: true }));
    // The charts cover all lock names, so hide them from keys that are limited to a prefix.
    return [!scope.me.prefix && charts, h("div", { class: "panels" }, top, usage && timesPanel(usage))];
  },
};
