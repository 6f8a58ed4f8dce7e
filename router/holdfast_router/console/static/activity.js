// The charts of a tenant's activity, and the tables that sum up a time range.

import { clockTicks, durationTicks, numberTicks, periodText } from "./axes.js";
import { charts } from "./chart.js";
import { bar, counted, elapsed, h, hint, number, panel, table } from "./dom.js";
import { nameOf } from "./locks.js";
import { reasonOf, refusals, summed } from "./outcomes.js";
import { between, noneOrUnknown } from "./range.js";

const REFUSAL_KINDS = ["bad", "warn", "other"];
/** The age up to which the end of a range counts as the present. */
const RECENT_MS = 60_000;
const TIMES = { request: "Request", wait: "Wait", hold: "Hold" };

const RATE = {
  ticks: (highest) => numberTicks(highest, { suffix: "/s" }),
  text: (value) => `${value < 1 ? Number(value.toPrecision(2)) : number(value)}/s`,
};
export const COUNT = { ticks: (highest) => numberTicks(highest, { isWhole: true }), text: number };
const DURATION = { ticks: durationTicks, text: elapsed };

/** Return one series for each of the most frequent reasons for refusals, and one for all others. */
function refusalSeries({ totals }, rate) {
  const all = refusals(totals).map(([outcome]) => outcome);
  if (!all.length) return [{ name: "Refused", kind: "main", values: rate(() => 0) }];
  const named = all.length > REFUSAL_KINDS.length ? REFUSAL_KINDS.length - 1 : all.length;
  const groups = all.slice(0, named).map((outcome) => [reasonOf(outcome), [outcome]]);
  if (named < all.length) groups.push(["other reasons", all.slice(named)]);
  return groups.map(([name, outcomes], at) => ({
    name,
    kind: REFUSAL_KINDS[at],
    values: rate((rates) => outcomes.reduce((sum, outcome) => sum + (rates[outcome] ?? 0), 0)),
  }));
}

function operationCharts(found, quotas) {
  const rate = (pick) => found.rates.map((rates) => rates && pick(rates));
  const admitted = { name: "Operations", kind: "main", values: rate((rates) => summed(rates).admitted) };
  const charged = { name: "charged", kind: "other", values: rate((rates) => rates.charged ?? summed(rates).admitted) };
  const differs = charged.values.some((value, at) => value !== admitted.values[at]);
  const operations = differs ? [charged, { ...admitted, name: "served" }] : [admitted];
  const refused = refusalSeries(found, rate);
  const reason = refusals(found.totals).length === 1 ? `: ${refused[0].name}` : " per second";
  const failures = [{ name: "lost", kind: "bad", values: found.losses }, { name: "timeouts", kind: "warn", values: found.timeouts }];
  return [
    { title: "Operations per second", unit: RATE, series: operations, limit: quotas.rate },
    { title: `Refused${reason}`, unit: RATE, series: refused, isBars: true },
    { title: `Lost locks and timeouts per ${elapsed(found.step_ms)}`, unit: COUNT, series: failures, isBars: true },
  ];
}

function timeCharts({ timings }) {
  const series = (key, name, kind, at) => ({ name, kind, values: timings[key].map((both) => both?.[at] ?? null) });
  return Object.entries(TIMES).map(([key, name]) => ({
    title: `${name} time`,
    unit: DURATION,
    series: [series(key, "p99", "other", 1), series(key, "p50", "main", 0)],
  }));
}

function useCharts(found, quotas) {
  const used = (name, at) => ({ name, kind: "main", values: found.used.map((amounts) => amounts?.[at] ?? null) });
  const locks = used("locks", 0);
  const hasMarks = found.held_quota.some((value, at) => value > locks.values[at]);
  const withMarks = hasMarks ? [{ name: "quota used", kind: "other", values: found.held_quota }] : [];
  return [
    { title: "Locks held", unit: COUNT, series: [...withMarks, locks], limit: quotas.held },
    { title: "Waiting for a lock", unit: COUNT, series: [used("Waiters quota used", 1)], limit: quotas.waiters },
    { title: "Sessions", unit: COUNT, series: [used("Sessions", 2)], limit: quotas.sessions },
  ];
}

export function activityCharts(scope, range) {
  const { chart: found, tenant } = scope.activity;
  const axis = {
    name: range.name,
    since_ms: found.since_ms,
    step_ms: found.step_ms,
    isKnown: found.rates.map((rates) => rates !== null),
    gaps: found.gaps,
    ticks: clockTicks,
    text: periodText,
    open: (since_ms, until_ms) => scope.to("period", between(since_ms, until_ms)),
    zoom: (since_ms, until_ms) => scope.to("overview", between(since_ms, until_ms)),
  };
  const end_ms = Math.min(found.since_ms + found.step_ms * found.rates.length, Date.now());
  return [
    charts([...operationCharts(found, tenant.quotas), ...timeCharts(found), ...useCharts(found, tenant.quotas)], axis),
    hint(`The charts and the tables below them cover ${periodText(found.since_ms, end_ms)}. `, "Click a point for the locks, losses and traces of that time, or drag to zoom. By keyboard, use ← → and Enter.",
      axis.isKnown.includes(false) && " Grey periods have no data.", found.gaps.length > 0 && " Amber periods are incomplete."),
  ];
}

/** Return a table of the percentiles of `histograms`. `names` has the label of each row by its key. */
export function timesTable(caption, names, histograms) {
  const row = ([key, name]) => {
    const { count, p50_ms, p99_ms } = histograms[key];
    return { key, cells: [name, ...[p50_ms, p99_ms].map((ms) => (count ? elapsed(ms) : "–")), number(count)] };
  };
  const columns = [["Time"], ["p50 up to", "figure"], ["p99 up to", "figure"], ["Count", "figure"]];
  return table(caption, columns, Object.entries(names).map(row), "", { matrix: true });
}

export const latencyPanel = (total, range) =>
  panel(
    `Times ${range.within}`,
    timesTable("Times in the range", TIMES, total),
    hint("An acquire takes the request time, which is the service's own, plus the wait in the lock's queue, plus your network's delay. " +
      "These times omit the pauses after which the SDK retries a refused operation, so an acquire takes far longer while a quota throttles it."),
  );

export function contendedPanel(scope, contended, range, gaps) {
  const longest = Math.max(...contended.map((one) => one.waited_ms));
  const rows = contended.map((one) => ({
    key: one.name,
    cells: [nameOf(scope, one, range.params), number(one.waits), number(one.busy), elapsed(one.waited_ms), bar(one.waited_ms, longest || 1, "warn")],
  }));
  const columns = [
    ["Name", "named"], ["Waits", "figure"], ["Failed attempts", "figure"], ["Time waited", "figure"],
    [h("span", { class: "unseen" }, "Time relative to the most contended lock"), "part narrow"],
  ];
  const waiting = range.until_ms > Date.now() - RECENT_MS && scope.activity?.waiting;
  return panel(
    `Most contended locks ${range.within}`,
    waiting > 0 &&
      h("p", { class: "note warn" }, h("a", { href: scope.to("contention") }, counted(waiting, "caller is", "callers are"), " waiting now"),
        ". This table counts a wait once it has ended."),
    table("Contended locks in the range", columns, rows, noneOrUnknown("No wait for a lock ended", range, gaps)),
  );
}

/** Return a link to the page that lists what happened in a range. */
export const periodLink = (scope, range) =>
  h("p", {}, h("a", { href: scope.to("period", range.params) }, `Locks, losses and traces ${range.within} →`));
