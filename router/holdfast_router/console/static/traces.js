// The list of recent traces, and the page that shows a trace as a waterfall.

import { ask, query } from "./api.js";
import { absolute, bar, elapsed, facts, field, h, hint, options, own, table } from "./dom.js";
import { partial } from "./outcomes.js";
import { sortable } from "./sorting.js";

const FRONTS = { sdk: "SDK", http: "HTTP", grpc: "gRPC", resp: "Redis" };
const SERVICES = { sdk: "SDK", agent: "agent", router: "router", node: "node" };
const ONLY = [["", "all requests"], ["waited", "waited for a lock"], ["failed", "failed"]];
const NEWEST = { by: "at_ms", descending: true };
const ORDERS = { at_ms: ["oldest", "newest"], took_ms: ["shortest", "longest"] };
/** The maximum fraction of the time axis used for a lock wait. Next to a wait of seconds, a commit would be invisible. */
const WAIT_PART = 0.35;

/** The last trace list loaded for each sign-in. It keeps the list's links working when a busy router has already evicted a
 * trace. */
const listed = new WeakMap();

const outcome = (trace) => h("span", { class: trace.failed ? "bad" : trace.outcome === "waiting" ? "warn" : null }, trace.outcome);

function lockOf(scope, trace) {
  const tenant = scope.me.operator ? trace.tenant : "";
  return trace.lock && h("a", { href: scope.to("lock", { tenant, name: trace.lock }) }, own(trace.lock));
}

function sampling({ ratio }) {
  const others = ratio ? `${Number((ratio * 100).toPrecision(3))} % of the others` : "no others (--trace-ratio is 0)";
  return hint(
    `This router traces requests that callers have sampled, and ${others}. Each router keeps its most recent ` +
      "traces in memory, and a search covers all routers.",
  );
}

function search(scope) {
  const submit = (event) => {
    event.preventDefault();
    const { id, ...filters } = Object.fromEntries(new FormData(event.target));
    location.hash = id.trim() ? scope.to("trace", { id: id.trim() }) : scope.to("traces", filters);
  };
  const { id = "", lock = "", only = "" } = scope.params;
  const input = (name, properties) => h("input", { name, value: scope.params[name], ...properties });
  const [took, time] = [{ type: "number", min: 0, step: "any" }, { type: "datetime-local", step: 1 }];
  return h(
    "form",
    { class: "filters", role: "search", onsubmit: submit },
    field("Trace id or X-Request-Id", h("input", { type: "search", name: "id", value: id, "aria-keyshortcuts": "/" })),
    field("Or lock name", h("input", { name: "lock", value: lock })),
    field("Show", h("select", { name: "only" }, options(only, ONLY))),
    h("div", { class: "filters" }, field("Took at least, ms", input("min_ms", took)), field("At most, ms", input("max_ms", took))),
    h("div", { class: "filters" }, field("Started from", input("since", time)), field("Until", input("until", time))),
    h("button", {}, "Search"),
    h("button", { type: "button", onclick: scope.reload }, "Refresh"),
  );
}

export const traces = {
  id: "traces",
  title: "Traces",
  about: "both",
  // Do not refresh automatically: under load, all rows would change while the user reads them.
  every: Infinity,
  async load(scope) {
    const { lock, only, min_ms, max_ms, since, until } = scope.params;
    const { by, descending } = scope.kept.order ?? NEWEST;
    // The fields show whole seconds, so the range includes all of its last second.
    const unix = (local, extra_ms) => (local ? Math.max(new Date(local).getTime() + extra_ms, 0) : undefined);
    const bounds = { min_ms, max_ms, since_ms: unix(since, 0), until_ms: unix(until, 1000) };
    const order = ORDERS[by][Number(descending)];
    const found = await ask("GET", query("traces", { tenant: scope.asked, lock, only, ...bounds, order }));
    listed.set(scope.me, found.traces);
    return found;
  },
  view(scope, found) {
    const longest = Math.max(...found.traces.map((one) => one.took_ms));
    const rows = found.traces.map((one) => ({
      key: one.span_id,
      cells: [
        h("a", { href: scope.to("trace", { id: one.trace_id, span: one.span_id }) }, one.name),
        ...(scope.tenant ? [] : [one.tenant]),
        lockOf(scope, one),
        FRONTS[one.front],
        one.router,
        outcome(one),
        absolute(one.at_ms),
        elapsed(one.took_ms),
        bar(one.took_ms, longest, one.contended ? "warn" : ""),
      ],
    }));
    const columns = [
      ["Request", "short"], ...(scope.tenant ? [] : [["Tenant"]]), ["Lock", "named"], ["Via"], ["Router", "short"], ["Outcome"],
      ["Started", "short", "at_ms"], ["Took", "figure", "took_ms"],
      [h("span", { class: "unseen" }, "Duration relative to the longest request"), "part"],
    ];
    return [
      search(scope),
      partial(found.coverage, "The traces"),
      sortable(scope, "Recent traces", columns, rows, "No recent trace matches.", { order: NEWEST, isSorted: true }),
      found.more && hint(`Showing the first ${rows.length} traces in this order. Sort or search to find others.`),
      sampling(found),
    ];
  },
};

export const trace = {
  id: "trace",
  title: "Trace",
  about: "both",
  hidden: true,
  within: traces,
  async load(scope) {
    const { id, span } = scope.params;
    const found = await ask("GET", query("traces", { tenant: scope.asked, id, span }));
    const seen = () => (listed.get(scope.me) ?? []).filter((one) => one.span_id === span);
    scope.kept.traces = found.traces.length ? found.traces.toReversed() : (scope.kept.traces ?? seen());
    return { ...found, traces: scope.kept.traces, isCopy: !found.traces.length };
  },
  view(scope, found) {
    const missing = partial(found.coverage, "The traces");
    if (!found.traces.length) {
      return [search(scope), missing, h("p", { class: "empty" }, "There is no trace with this id."), sampling(found)];
    }
    return [
      missing,
      found.more && hint(`These are the latest ${found.traces.length} requests with this id.`),
      found.traces.map((one, at) => request(scope, one, at + 1)),
      found.isCopy && hint("The router no longer has this trace. This page shows the last copy that it loaded."),
    ];
  },
};

function request(scope, trace, ordinal) {
  const { place, shortened } = timeAxis(trace);
  const rows = nested(trace.spans).map(({ span, at, depth }) => ({
    key: String(at),
    cells: [
      spanName(span, trace.spans[span.parent], depth),
      `${SERVICES[span.service]} ${span.instance}`.trim(),
      elapsed(span.start_ms),
      [elapsed(span.took_ms), span.open && " so far"],
      spanBar(span, place, shortened),
    ],
  }));
  const columns = [["Step", "step"], ["Component", "short"], ["Started at", "figure"], ["Took", "figure"], ["Timeline", "timeline"]];
  return h(
    "article",
    { class: "stack", "data-key": trace.span_id },
    h("h2", {}, trace.name, " ", lockOf(scope, trace)),
    facts([
      ["Outcome", outcome(trace)],
      ["Took", elapsed(trace.took_ms)],
      ["Started", absolute(trace.at_ms)],
      ["Tenant", !scope.tenant && trace.tenant],
      ["Router", trace.router],
      ["Trace id", h("a", { href: scope.to("trace", { id: trace.trace_id }) }, trace.trace_id)],
      ["X-Request-Id", trace.request_id && own(trace.request_id)],
      ["tracestate", trace.tracestate && own(trace.tracestate)],
    ]),
    table(`Steps of request ${ordinal}`, columns, rows, ""),
    shortened && hint(`The timeline is cut at the gap: the wait of ${elapsed(shortened.took_ms)} is not drawn to scale.`),
  );
}

/** Return the spans in depth-first order, each followed by its children. */
function nested(spans, parent = null, depth = 0) {
  return spans.flatMap((span, at) => (span.parent === parent ? [{ span, at, depth }, ...nested(spans, at, depth + 1)] : []));
}

const isWait = (span) => span.service === "node" && span.name === "lock queue";

/** Return {place, shortened}. `place` converts a time to a percentage of the width, and `shortened` is the wait that is not
 * drawn to scale, if any. */
function timeAxis({ spans, took_ms }) {
  const wait = spans.find((span) => isWait(span) && span.took_ms > took_ms / 2 && span.took_ms < took_ms);
  if (!wait) return { place: (ms) => (100 * ms) / (took_ms || 1) };
  const place = (ms) => {
    const waited = Math.min(Math.max(ms - wait.start_ms, 0), wait.took_ms);
    return 100 * ((WAIT_PART * waited) / wait.took_ms + ((1 - WAIT_PART) * (ms - waited)) / (took_ms - wait.took_ms));
  };
  return { place, shortened: wait };
}

/** Return the timeline bar of a span. It is hidden from screen readers because the preceding cells contain the same
 * information. */
function spanBar(span, place, shortened) {
  const percent = (value) => `${value.toFixed(2)}%`;
  const from = place(span.start_ms);
  const width = Math.max(place(span.start_ms + span.took_ms) - from, 0.3);
  const gap = shortened && place(shortened.start_ms + shortened.took_ms / 2);
  const kind = span.error ? "bad" : isWait(span) ? "warn" : `in-${span.service}`;
  return h(
    "svg",
    { class: `span ${kind}`, "aria-hidden": "true" },
    h("rect", { x: percent(from), width: percent(width), height: "100%", rx: 2 }),
    gap > from && gap < from + width && h("line", { x1: percent(gap + 0.8), x2: percent(gap - 0.8), y1: "-20%", y2: "120%" }),
  );
}

function spanName(span, parent, depth) {
  const attributes = [["span id", span.id], ...Object.entries(span.attributes)];
  let name = [
    h(
      "details",
      {},
      h("summary", {}, own(span.name || "–"), parent && h("span", { class: "unseen" }, `, within ${parent.name}`)),
      facts(attributes.map(([key, value]) => [key, own(String(value))])),
    ),
    span.error && h("p", { class: "bad" }, "Failed: ", own(span.error)),
  ];
  for (let level = 0; level < depth; level += 1) name = h("div", { class: "within" }, name);
  return name;
}
