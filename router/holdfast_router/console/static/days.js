// A tenant's usage by day, with its charts and its download.

import { COUNT } from "./activity.js";
import { admin, orNote, query } from "./api.js";
import { dayText, dayTicks, numberTicks } from "./axes.js";
import { charts } from "./chart.js";
import { absolute, h, hint, number, panel, table } from "./dom.js";
import { noHistory } from "./range.js";

const [HOUR, DAY] = [3_600_000, 86_400_000];
const LENGTHS = ["7", "31", "92", "366"];
const COUNTERS = ["grants", "writes", "reads"];
const FLAGS = {
  open: "The day has not ended, so its figures still grow.",
  gap: "A reading was late or is missing, so some usage is counted on another day. The sum of the days is right.",
  partial: "A router had not reported, so some reads are counted on a later day.",
  restored: "The cluster was restored from a backup. The usage between the last reading and the failure is missing.",
};

const hours = new Intl.NumberFormat("en", { minimumFractionDigits: 3, maximumFractionDigits: 3 });
export const lockHours = (usage) => hours.format(usage.lock_ms / HOUR);
const LOCK_HOURS = { ticks: (highest) => numberTicks(highest, { suffix: " h" }), text: (value) => `${hours.format(value)} h` };

const lengthOf = (scope) => (LENGTHS.includes(scope.params.days) ? scope.params.days : "31");
const startOf = (scope) => (Math.floor(Date.now() / DAY) - lengthOf(scope) + 1) * DAY;

/** Load the days of the page's tenant, as a result of `orNote`. */
export async function loadDays(scope) {
  const found = { days: [], cursor: "", since_ms: startOf(scope) };
  do {
    const page = await orNote(admin("usage.days", { tenant: scope.asked, since_ms: found.since_ms, cursor: found.cursor }));
    if (page.note) return page;
    found.days.push(...page.days);
    found.cursor = page.cursor;
  } while (found.cursor);
  return found;
}

/** Return the choice of the number of days, and the link that downloads them. */
export function dayChoice(scope) {
  const link = (days) => h("li", {}, h("a", { href: scope.here({ days }), "aria-current": days === lengthOf(scope) && "true" }, `${days} days`));
  const href = `/console/${query("usage.csv", { tenant: scope.asked, since_ms: startOf(scope) })}`;
  return h("div", { class: "toolbar" }, h("ul", { class: "ranges", "aria-label": "Days" }, LENGTHS.map(link)), h("a", { href, download: true }, "Download CSV"));
}

const sum = (days, field) => days.reduce((total, day) => total + day[field], 0);

function dayCharts(scope, { days, since_ms }) {
  const byStart = Map.groupBy(days, (one) => Date.parse(one.day));
  const starts = Array.from({ length: Number(lengthOf(scope)) }, (_, at) => since_ms + at * DAY);
  const series = (name, kind, field, unit = 1) => ({ name, kind, values: starts.map((ms) => sum(byStart.get(ms) ?? [], field) / unit) });
  const all = [
    { title: "Lock-hours per day", unit: LOCK_HOURS, series: [series("Lock-hours", "main", "lock_ms", HOUR)] },
    { title: "Grants per day", unit: COUNT, series: [series("Grants", "main", "grants")] },
    { title: "Operations per day", unit: COUNT, series: [series("writes", "main", "writes"), series("reads", "other", "reads")] },
  ];
  const axis = { name: `last ${starts.length} days`, since_ms, step_ms: DAY, isKnown: starts.map(() => true), gaps: [], ticks: dayTicks, text: dayText };
  return charts(all.map((chart) => ({ ...chart, isBars: true })), axis);
}

function dayTable(days) {
  const figures = (usage) => [lockHours(usage), ...COUNTERS.map((name) => number(usage[name]))];
  const notes = ({ flags, from_ms, to_ms }) => [
    h("span", { class: flags.some((flag) => flag !== "open") ? "warn" : null }, flags.join(", ")),
    flags.includes("gap") && h("small", {}, ` ${absolute(from_ms)} to ${absolute(to_ms)}`),
  ];
  const rows = days.toReversed().map((one) => ({ cells: [[one.day, one.deleted && h("small", { class: "below" }, " deleted tenant with this id")], ...figures(one), notes(one)] }));
  const total = (of) => figures(Object.fromEntries(["lock_ms", ...COUNTERS].map((name) => [name, sum(of, name)])));
  // Each tenant that has had this id gets its own bill.
  for (const [, own] of [...Map.groupBy(days, (one) => `${one.number} ${one.created_ms}`)].toReversed()) {
    const title = own[0].deleted ? `Total of the deleted tenant, created ${absolute(own[0].created_ms)}` : "Total";
    if (days.length > 1) rows.push({ cells: [title, ...total(own), ""].map((text) => h("strong", {}, text)) });
  }
  const columns = [["Day", "short"], ...["Lock-hours", "Grants", "Writes", "Reads"].map((title) => [title, "figure"]), ["Flags"]];
  return table("Usage by day", columns, rows, "Nothing was used on these days.");
}

export function byDay(scope, found) {
  if (found.note) return noHistory(found.note.message);
  const flags = Object.entries(FLAGS).filter(([flag]) => found.days.some((one) => one.flags.includes(flag)));
  return [
    dayChoice(scope),
    dayCharts(scope, found),
    panel(
      "Usage by day",
      dayTable(found.days),
      hint("Days are in UTC, and those without usage have no row. A lock-hour is one lock held for an hour."),
      flags.map(([flag, meaning]) => hint(h("strong", {}, flag), `: ${meaning}`)),
    ),
  ];
}
