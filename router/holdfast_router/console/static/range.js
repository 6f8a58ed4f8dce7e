// The time range of a page. The URL has either `range`, which ends now, or the times `since` and `until`.

import { latestNow } from "./api.js";
import { periodText } from "./axes.js";
import { field, h } from "./dom.js";

const [MINUTE, HOUR, DAY] = [60_000, 3_600_000, 86_400_000];
const RANGES = { "5m": ["5 minutes", 5 * MINUTE], "1h": ["hour", HOUR], "24h": ["24 hours", DAY], "7d": ["7 days", 7 * DAY] };
export const KEPT_MS = 14 * DAY;
const GAPS_NAMED = 3;
const CAUSES = {
  router: "a router did not report", node: "a node did not report", all: "no server reported", size: "the history was full",
  age: "the history does not reach back that far",
};

const zone = new Intl.DateTimeFormat(undefined, { timeZoneName: "short" });

/** Return the URL parameters of a fixed range. They are in UTC, so that a link means the same in every time zone. */
export function between(since_ms, until_ms) {
  const text = (ms) => (Number.isNaN(ms) ? undefined : new Date(ms).toISOString().replace(".000", ""));
  return { since: text(since_ms), until: text(until_ms) };
}

/** Return the page's range:
 *   since_ms, until_ms  its bounds
 *   id                  its name in RANGES, if it ends now
 *   name, within        its name, as in "last hour", and as in "in the last hour"
 *   params              the URL parameters that give another page the same range
 *   bounds              the fields of a request for it
 *   problem             the reason why the URL's times were not used, if there is one */
export function rangeOf({ params }, usual = "5m") {
  const [since, until] = [params.since, params.until].map((text) => Math.max(Date.parse(text), 1));
  let problem = ((params.since && !since) || (params.until && !until)) && "The times of a range must be written as in 2026-01-31T14:00Z.";
  if (!problem && (since || until)) {
    const until_ms = until || Date.now();
    const since_ms = since || Math.max(until_ms - DAY, 1);
    problem = problemOf(since_ms, until_ms);
    const name = periodText(since_ms, until_ms);
    if (!problem) return { since_ms, until_ms, name, within: "in this period", params: between(since, until), bounds: { since_ms, until_ms } };
  }
  const id = Object.hasOwn(RANGES, params.range) ? params.range : usual;
  const [name, length] = RANGES[id];
  const since_ms = Date.now() - length;
  return { id, since_ms, until_ms: Date.now(), name: `last ${name}`, within: `in the last ${name}`, params: { range: id }, bounds: { since_ms }, problem };
}

/** Return what is wrong with a range, or an empty string. */
const problemOf = (since_ms, until_ms) =>
  since_ms > latestNow() ? "The start must not be in the future." : since_ms < until_ms ? "" : "The end must be after the start.";

/** Return the fields with which /console/activity returns the chart of the page's range. */
export function chartRange(scope) {
  const { id, bounds } = rangeOf(scope);
  return id ? { range: id } : bounds;
}

/** Return the controls that select the range of the page. They keep the page's other parameters. */
export function rangeChoice(scope, range) {
  const link = (text, params, isCurrent) => h("li", {}, h("a", { href: scope.here(params), "aria-current": isCurrent && "true" }, text));
  const presets = Object.entries(RANGES).map(([one, [name]]) => link(`Last ${name}`, { range: one }, one === range.id));
  const zoneName = zone.formatToParts(range.until_ms).find((part) => part.type === "timeZoneName").value;
  return h(
    "div",
    { class: "toolbar range", "data-key": "range" },
    h("ul", { class: "ranges", "aria-label": "Time range" }, presets),
    h("ul", { class: "ranges", "aria-label": "Move the time range" }, moves(range).map((move) => link(...move))),
    h("details", {}, h("summary", {}, range.id ? "Other range" : range.name), rangeForm(scope, range)),
    h("small", {}, `Times are in ${zoneName}`),
    range.problem && h("p", { class: "problem", role: "alert" }, `${range.problem} This page shows the ${range.name} instead.`),
  );
}

/** Return the neighbouring ranges as [text, parameters]. */
function moves({ id, since_ms, until_ms }) {
  const length = until_ms - since_ms;
  const ending = (end_ms, span_ms) => {
    const end = Math.floor(Math.min(end_ms, Date.now()) / 1000) * 1000;
    return between(end - Math.ceil(Math.min(span_ms, KEPT_MS) / 1000) * 1000, end);
  };
  const earlier = ["← Earlier", ending(since_ms, length)];
  return id ? [earlier] : [earlier, ["Zoom out", ending(until_ms + length, 3 * length)], ["Later →", ending(until_ms + length, length)]];
}

function rangeForm(scope, { id, since_ms, until_ms }) {
  // Whole minutes keep the fields of a range that ends now from changing while the user edits them.
  const steady = (ms) => (id ? ms - (ms % MINUTE) : ms);
  const local = (ms) => new Date(ms - new Date(ms).getTimezoneOffset() * MINUTE).toISOString().slice(0, 19);
  const input = (name, ms) => h("input", { type: "datetime-local", name, step: 1, required: true, value: local(steady(ms)) });
  const submit = (event) => {
    event.preventDefault();
    const { since, until } = event.target.elements;
    const [from, end] = [since, until].map(({ value }) => Date.parse(value));
    until.setCustomValidity(problemOf(from, end));
    if (event.target.reportValidity()) location.hash = scope.here(between(from, end));
  };
  const fields = [field("From", input("since", since_ms)), field("Until", input("until", until_ms))];
  return h("form", { class: "filters", novalidate: true, onsubmit: submit }, fields, h("input", { type: "submit", value: "Show" }));
}

/** Return a notice if the history of a range has gaps. `isFailing` means that a router is not reporting now. */
export function gapNotice(gaps = [], isFailing = false) {
  const named = gaps.slice(-GAPS_NAMED).map((gap) => `${periodText(gap.from_ms, gap.to_ms)} (${CAUSES[gap.cause] ?? gap.cause})`);
  const earlier = gaps.length > named.length ? `, and ${gaps.length - named.length} earlier periods` : "";
  const text = gaps.length ? ` Data may be missing for ${named.join(", ")}${earlier}.` : " A router is not reporting.";
  return (gaps.length > 0 || isFailing) && h("p", { class: "note warn", "data-key": "gaps" }, h("strong", {}, "Partial history."), text);
}

/** Return the text for an empty list. It says that `nothing` has happened only if the history has no gaps. */
export const noneOrUnknown = (nothing, range, gaps = []) =>
  gaps.length ? `Not known: nothing is recorded ${range.within}, but the history is incomplete.` : `${nothing} ${range.within}.`;

/** Return the reason why the history could not be read. */
export const noHistory = (why) => h("p", { class: "no-history" }, h("strong", {}, "The history is not available: "), why);

/** Return the notice for a chart that is missing or incomplete. */
export const chartNotice = (chart) => (chart.note ? noHistory(chart.note) : gapNotice(chart.gaps, chart.lost_ms !== null));
