// The Traces page, and the lists of traces that other pages share with it.

import { Problem, ask, query } from "./api.js";
import { absolute, bar, elapsed, field, h, hint, options, own, table } from "./dom.js";
import { partial } from "./outcomes.js";
import { rangeChoice, rangeOf } from "./range.js";
import { sortable } from "./sorting.js";
import { orderOf, searchForm } from "./view.js";

const FRONTS = { sdk: "SDK", http: "HTTP", grpc: "gRPC", resp: "Redis" };
const ONLY = [["", "all requests"], ["waited", "waited or timed out"], ["failed", "were rejected"]];
const NEWEST = { by: "at_ms", descending: true };
const ORDERS = { at_ms: ["oldest", "newest"], took_ms: ["shortest", "longest"] };
const NONE = "No trace matches.";

const isBound = (text) => Number(text) >= 0 && Number(text) < Infinity;

/** The last trace list loaded for each sign-in. It keeps the list's links working when a full history has already evicted a
 * trace. */
export const listed = new WeakMap();

export function outcome(trace) {
  // The outcome of an HTTP or gRPC request is its status, which does not tell a timeout from a busy lock.
  const hasTimedOut = trace.spans.some((span) => span.attributes["holdfast.outcome"] === "timed_out");
  const text = hasTimedOut && trace.outcome !== "timed_out" ? `${trace.outcome}, timed out` : trace.outcome.replaceAll("_", " ");
  return h("span", { class: trace.failed ? "bad" : hasTimedOut ? "warn" : null }, text);
}

export function lockOf(scope, trace) {
  const tenant = scope.me.operator ? trace.tenant : "";
  return trace.lock && h("a", { href: scope.to("lock", { tenant, name: trace.lock }) }, own(trace.lock));
}

const linkTo = (scope, trace, text) => h("a", { href: scope.to("trace", { id: trace.trace_id, span: trace.span_id }) }, text);

export async function loadTraces(scope, range, fields) {
  const found = await ask("GET", query("traces", { tenant: scope.asked, ...range.bounds, ...fields }));
  listed.set(scope.me, found.traces);
  return found;
}

export function search(scope) {
  const { id = "", lock, only = "", sort } = scope.params;
  const urlOf = ({ id, ...filters }) => (id.trim() ? scope.to("trace", { id: id.trim() }) : scope.to("traces", { ...filters, sort }));
  const input = (name, properties) => h("input", { name, value: scope.params[name], ...properties });
  const took = (name) => input(name, { type: "number", min: 0, step: "any", ...(!isBound(scope.params[name]) && { value: "" }) });
  return searchForm(scope, [
    field("Trace id, traceparent or X-Request-Id", h("input", { type: "search", name: "id", value: id, maxlength: 256, "aria-keyshortcuts": "/" })),
    // The page of a lock links to the traces of exactly its name.
    lock ? field("Or exact lock name", input("lock")) : field("Or name prefix", input("prefix")),
    field("Show", h("select", { name: "only" }, options(only, ONLY))),
    h("div", { class: "filters" }, field("Took at least, ms", took("min_ms")), field("At most, ms", took("max_ms"))),
    h("button", {}, "Search"),
    h("button", { type: "button", onclick: scope.reload }, "Refresh"),
  ], urlOf);
}

/** Return the caption, columns, rows and empty text of a table of traces. */
function contents(scope, all) {
  const longest = Math.max(...all.map((one) => one.took_ms));
  const rows = all.map((one) => ({
    key: `${one.trace_id} ${one.span_id}`,
    cells: [
      linkTo(scope, one, one.name),
      ...(scope.tenant ? [] : [one.tenant]),
      lockOf(scope, one),
      one.holder && own(one.holder),
      FRONTS[one.front] ?? "–",
      one.router || "–",
      outcome(one),
      absolute(one.at_ms),
      elapsed(one.took_ms),
      bar(one.took_ms, longest, one.contended ? "warn" : ""),
    ],
  }));
  const columns = [
    ["Request", "short"], ...(scope.tenant ? [] : [["Tenant"]]), ["Lock", "named"], ["Waited for"], ["Via"], ["Router", "short"], ["Outcome"],
    ["Started", "short", "at_ms"], ["Took", "figure", "took_ms"],
    [h("span", { class: "unseen" }, "Duration relative to the longest request"), "part narrow"],
  ];
  return ["Recent traces", columns, rows, NONE];
}

export const traceTable = (scope, all) => table(...contents(scope, all));

export const searchLimit = () => hint("If a range has thousands of traces, only the newest ones are compared.");

/** Return one line for each trace of a single lock. */
export function traceLinks(scope, all) {
  const line = (one) =>
    h("li", {}, linkTo(scope, one, `${one.name}, ${elapsed(one.took_ms)}`), ` at ${absolute(one.at_ms)}: `, outcome(one),
      one.holder && [", waited for ", own(one.holder)]);
  return all.length ? h("ul", { class: "lines" }, all.map(line)) : h("p", { class: "empty" }, NONE);
}

/** Return a bound of the duration from the URL, which a user may have edited. */
function boundOf(text, name) {
  if (text && !isBound(text)) throw new Problem(400, `"${name}" must be 0 or more milliseconds, got "${text}".`);
  return text ? Number(text) : undefined;
}

export const traces = {
  id: "traces",
  title: "Traces",
  about: "both",
  // Do not refresh a list automatically: under load, all rows would change while the user reads them.
  every: Infinity,
  isPending: (found) => !found.traces.length,
  load(scope) {
    const { lock, prefix, only = "" } = scope.params;
    const [min_ms, max_ms] = [boundOf(scope.params.min_ms, "Took at least"), boundOf(scope.params.max_ms, "At most")];
    if (min_ms > max_ms) throw new Problem(400, `"At most" must be ${min_ms} ms or more, got ${max_ms} ms.`);
    if (!ONLY.some(([value]) => value === only)) throw new Problem(400, `"Show" must be one of its choices, got "${only}".`);
    const { by, descending } = orderOf(scope, Object.keys(ORDERS), NEWEST);
    return loadTraces(scope, rangeOf(scope, "24h"), { lock, prefix, only, min_ms, max_ms, order: ORDERS[by][Number(descending)] });
  },
  search,
  view: (scope, found) => [
    rangeChoice(scope, rangeOf(scope, "24h")),
    hint(found.note),
    partial(found.coverage, "The traces"),
    sortable(scope, ...contents(scope, found.traces), { order: NEWEST, isSorted: true }),
    found.more && hint(`Showing the first ${found.traces.length} traces in this order. Sort or search to find others.`),
  ],
};
