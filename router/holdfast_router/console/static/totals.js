// The operations, refusals and lost locks of all tenants in a time range, and the chart of their sum.

import { COUNT } from "./activity.js";
import { ask, orNote, query } from "./api.js";
import { clockTicks, periodText } from "./axes.js";
import { charts } from "./chart.js";
import { elapsed, h, hint } from "./dom.js";
import { summed } from "./outcomes.js";
import { KEPT_MS, between, gapNotice, noHistory, rangeOf } from "./range.js";

/** The time after which the page shows what it has read so far. */
const READ_MS = 1200;
/** The time for which each page of a response is reused, so that a long range is read less often. */
const REUSED_MS = 8000;

export const NO_COUNTS = [0, {}, 0];

export const tenantsRange = (scope) => rangeOf(scope, "1h");

function add([operations, refusals, losses], [moreOperations, moreRefusals, moreLosses]) {
  for (const [cause, count] of Object.entries(refusals)) moreRefusals[cause] = (moreRefusals[cause] ?? 0) + count;
  return [operations + moreOperations, moreRefusals, losses + moreLosses];
}

/** Read further pages into `sums`. Return the error that has interrupted this, if any. */
async function readPages(sums) {
  const deadline = Date.now() + READ_MS;
  do {
    const page = await orNote(ask("GET", query("totals", { since_ms: sums.next_ms, until_ms: sums.until_ms, step_ms: sums.step_ms })));
    if (page.note) return page.note;
    for (const [id, counts] of Object.entries(page.tenants)) sums.tenants.set(id, add(sums.tenants.get(id) ?? NO_COUNTS, counts));
    Object.assign(sums.steps, page.steps);
    // The first page has the gaps of the whole range.
    Object.assign(sums, { gaps: sums.gaps ?? page.gaps, step_ms: page.step_ms, next_ms: page.next_ms, pages: sums.pages + 1 });
  } while (sums.next_ms && Date.now() < deadline);
  sums.expires = Date.now() + REUSED_MS * sums.pages;
  return null;
}

/** Return {sums, note}. The sums are missing if nothing could be read, and have `next_ms` while they are incomplete. */
export async function loadTotals(scope) {
  const { kept } = scope;
  if (!kept.reading || (!kept.reading.next_ms && Date.now() > kept.reading.expires)) {
    const { since_ms, until_ms } = tenantsRange(scope);
    kept.reading = { next_ms: since_ms, until_ms, steps: {}, tenants: new Map(), pages: 0 };
  }
  const { reading } = kept;
  const note = reading.next_ms ? await readPages(reading) : null;
  // Complete sums stay on the page until newer ones are complete.
  if (reading.pages && (!kept.sums || !reading.next_ms)) kept.sums = reading;
  if (!reading.pages) kept.reading = null;
  if (note && note.status !== 429) kept.reading = kept.sums = null;
  else if (reading.next_ms && !note) scope.reload();
  return { sums: kept.sums, note };
}

export function totalsChart(scope, { sums, note }) {
  if (!sums) return noHistory(note.message);
  const { steps, step_ms, gaps, next_ms } = sums;
  const times = Object.keys(steps).map(Number);
  if (!times.length) return [gapNotice(gaps), hint("The history has no data for this period.")];
  const [first_ms, end_ms] = [Math.min(...times), Math.max(...times) + step_ms];
  const range = tenantsRange(scope);
  const start_ms = Math.min(first_ms, Math.floor(Math.max(range.since_ms, end_ms - KEPT_MS) / step_ms) * step_ms);
  const all = Array.from({ length: (end_ms - start_ms) / step_ms }, (_, at) => steps[start_ms + at * step_ms]);
  const line = (name, kind, pick) => ({ name, kind, values: all.map((counts) => (counts ? pick(counts) : null)) });
  const series = [
    line("operations", "main", ([operations]) => operations),
    line("refusals", "warn", ([, refusals]) => summed(refusals).refused),
    line("lost locks", "bad", ([, , losses]) => losses),
  ];
  const narrow = (since_ms, until_ms) => scope.here(between(since_ms, until_ms));
  const axis = {
    name: range.name, since_ms: start_ms, step_ms, isKnown: all.map(Boolean), gaps, ticks: clockTicks, text: periodText, open: narrow, zoom: narrow,
  };
  const covered = periodText(first_ms, Math.min(end_ms, Date.now()));
  return [
    gapNotice(gaps),
    next_ms > 0 && h("p", { class: "note warn", "data-key": "reading" }, h("strong", {}, "Still reading."), ` So far, the figures cover only ${covered}.`),
    charts([{ title: `All tenants, per ${elapsed(step_ms)}`, unit: COUNT, series, isBars: true }], axis),
    hint(`Operations, refusals and lost locks are counted in whole steps of ${elapsed(step_ms)}, and cover ${covered}. The other columns ` +
      "show the present. The chart includes deleted tenants. Click or drag on it to narrow the range."),
  ];
}
