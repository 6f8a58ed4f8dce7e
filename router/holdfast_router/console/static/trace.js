// The page that shows a trace as a waterfall.

import { ask, query } from "./api.js";
import { durationTicks } from "./axes.js";
import { absolute, elapsed, facts, h, hint, own, table } from "./dom.js";
import { partial } from "./outcomes.js";
import { listed, lockOf, outcome, search, traces } from "./traces.js";

const SERVICES = { sdk: "SDK", agent: "agent", router: "router", node: "node" };
const WIDTH_MIN = 0.004;

const percent = (part) => `${(100 * part).toFixed(2)}%`;

export const trace = {
  id: "trace",
  title: "Trace",
  about: "both",
  hidden: true,
  within: traces,
  every: 10_000,
  isPending: (found) => !found.traces.length,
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
      const byName = h("a", { href: scope.to("traces") }, "search for the lock's name");
      const advice = ["A slow or failed acquire that was not sampled has a trace under another id, so ", byName, "."];
      return [search(scope), missing, h("p", { class: "empty" }, "There is no trace with this id. ", advice), hint(found.note)];
    }
    return [
      missing,
      found.more && hint(`These are the latest ${found.traces.length} requests with this id.`),
      found.traces.map((one, at) => request(scope, one, at + 1)),
      found.isCopy && hint("The cluster no longer has this trace. This page shows the last copy that it loaded."),
    ];
  },
};

function request(scope, trace, ordinal) {
  const ticks = durationTicks(trace.took_ms, 7).filter(({ value }) => value < 0.93 * trace.took_ms);
  const rows = nested(trace.spans).map(({ span, at, depth }) => ({
    key: String(at),
    cells: [
      spanName(span, trace.spans[span.parent], depth),
      `${SERVICES[span.service]} ${span.instance}`.trim(),
      elapsed(span.start_ms),
      elapsed(span.took_ms),
      spanBar(span, trace.took_ms || 1, ticks),
    ],
  }));
  const labels = ticks.map(({ value, label }) => h("text", { x: percent(value / trace.took_ms), y: "80%" }, label));
  const axis = h("div", {}, h("span", { class: "unseen" }, "Timeline"), h("svg", { class: "axis", "aria-hidden": "true" }, labels));
  const columns = [["Step", "step"], ["Component", "short"], ["Started at", "figure"], ["Took", "figure"], [axis, "timeline"]];
  return h(
    "article",
    { class: "stack", "data-key": trace.span_id },
    h("h2", {}, trace.name, " ", lockOf(scope, trace)),
    traceFacts(scope, trace),
    table(`Steps of request ${ordinal}`, columns, rows, ""),
  );
}

function traceFacts(scope, trace) {
  const token = trace.spans.find(isWait)?.attributes["holdfast.lock.holder.token"];
  return facts([
    ["Outcome", outcome(trace)],
    ["Took", elapsed(trace.took_ms)],
    ["Waited for", Boolean(trace.holder || token) && [trace.holder && own(trace.holder), token > 0 && h("small", {}, ` token ${token}`)]],
    ["Started", absolute(trace.at_ms)],
    ["Tenant", !scope.tenant && trace.tenant],
    ["Router", trace.router],
    ["Trace id", h("a", { href: scope.to("trace", { id: trace.trace_id }) }, trace.trace_id)],
    ["X-Request-Id", trace.request_id && own(trace.request_id)],
    ["tracestate", trace.tracestate && own(trace.tracestate)],
  ]);
}

/** Return the spans in depth-first order, each followed by its children. */
function nested(spans, parent = null, depth = 0) {
  return spans.flatMap((span, at) => (span.parent === parent ? [{ span, at, depth }, ...nested(spans, at, depth + 1)] : []));
}

const isWait = (span) => span.service === "node" && span.name === "lock queue";

/** Return the timeline bar of a span, to scale except that it is always wide enough to see. It is hidden from screen readers
 * because the preceding cells contain the same information. */
function spanBar(span, total_ms, ticks) {
  const width = Math.max(span.took_ms / total_ms, WIDTH_MIN);
  const kind = isWait(span) ? "warn" : span.error ? "bad" : `in-${span.service}`;
  return h(
    "svg",
    { class: `span ${kind}`, "aria-hidden": "true" },
    ticks.map(({ value }) => h("line", { x1: percent(value / total_ms), x2: percent(value / total_ms), y1: "-70%", y2: "170%" })),
    h("rect", { x: percent(Math.min(span.start_ms / total_ms, 1 - width)), width: percent(width), height: "100%", rx: 2 }),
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
