// The Connections page, which lists the SDK and Redis connections and the HTTP and gRPC callers of all routers.

import { ask, query } from "./api.js";
import { duration, field, h, hint, number, own } from "./dom.js";
import { partial } from "./outcomes.js";
import { sortNames, sortable } from "./sorting.js";
import { orderOf, rowsOf, searchForm, showMore } from "./view.js";

const PAGE = 100;
const LIMIT_MAX = 1000;
const IDLE_MS = 2000;
const ORDER = { by: "age_ms", descending: true };

const limitOf = (scope) => rowsOf(scope, PAGE, LIMIT_MAX);

const columnsOf = (scope) => [
  ["Address", "short", "address"], ...(scope.tenant ? [] : [["Tenant", null, "tenant"]]), ["Key", null, "key_name"],
  ["Protocol", null, "protocol"], ["Process", null, "client"], ["Version", "short"], ["Router", "short", "router"],
  ["Open for", "figure", "age_ms"], ["Messages", "figure", "received"], ["In flight", "figure", "in_flight"],
];

export const connections = {
  id: "connections",
  title: "Connections",
  about: "both",
  every: 4000,
  load(scope) {
    const { by: sort, descending } = orderOf(scope, sortNames(columnsOf(scope)), ORDER);
    return ask("GET", query("connections", { tenant: scope.asked, text: scope.params.text?.trim(), sort, descending, limit: limitOf(scope) }));
  },
  search(scope) {
    const input = h("input", { type: "search", name: "text", value: scope.params.text, maxlength: 256, "aria-keyshortcuts": "/" });
    return searchForm(scope, [field(`${scope.tenant ? "Address" : "Tenant, address"}, key, process, version or router`, input), h("button", {}, "Search")]);
  },
  view(scope, { connections, total, coverage }) {
    const rows = connections.map((one) => ({
      key: `${one.router} ${one.address} ${one.protocol} ${one.key} ${one.client}`,
      cells: [
        one.address,
        ...(scope.tenant ? [] : [h("a", { href: scope.to("connections", { tenant: one.tenant }) }, one.tenant)]),
        own(one.key_name || one.key, { title: `Key ${one.key}` }),
        one.protocol,
        one.client ? own(one.client) : "–",
        one.version ? own(one.version) : "–",
        one.router,
        [duration(one.age_ms), !one.in_flight && one.idle_ms >= IDLE_MS && h("small", { class: "below" }, ` idle for ${duration(one.idle_ms)}`)],
        number(one.received),
        [one.paused && h("span", { class: "warn" }, "paused, "), number(one.in_flight)],
      ],
    }));
    const { me, params } = scope;
    const isOwnKeyOnly = !me.operator && (me.role !== "admin" || me.prefix !== "");
    const where = `${isOwnKeyOnly ? " with this key" : ""}${coverage.missing ? " to the routers that responded" : ""}`;
    const empty = `No ${params.text ? "matching " : ""}client is connected${where}.`;
    const isCut = total > rows.length;
    return [
      partial(coverage, "The connections"),
      sortable(scope, "Connections", columnsOf(scope), rows, empty, { order: ORDER, isSorted: true }),
      isCut && hint(`Showing the first ${number(rows.length)} of ${number(total)} connections. Sort or search to find others.`),
      isCut && limitOf(scope) < LIMIT_MAX && showMore(scope, limitOf(scope) + PAGE),
      hint(
        "SDKs, agents, commands and Redis clients have a row for each open connection. HTTP and gRPC callers have a row for each key, " +
          "host and process while a request is in flight or began in the last minute, so an idle one may have exited.",
        isOwnKeyOnly && " Only administrators can see the connections of other keys.",
      ),
      hint(
        "An agent's row has the agent's own version. For the versions of its processes, run ",
        h("code", {}, "holdfast agent status --listen SOCKET --json"),
        " on its machine.",
      ),
    ];
  },
};
