// The Audit log page, which lists the actions of administrators.

import { admin } from "./api.js";
import { absolute, elapsed, field, h, options, own, since, table } from "./dom.js";
import { rowsOf, searchForm, showMore } from "./view.js";

const PAGE = 100;
const KEY_ID = /^([a-z2-7]{12}|hf_[a-z2-7]{12}(_[\w-]*)?)$/i;
const SINCE = [["", "any time"], ["1", "last hour"], ["24", "last day"], ["168", "last week"]];
const ACTIONS = ["", "lock", "lock.break", "lock.steal", "lock.unmark", "lock.flush", "session", "key", "key.create", "key.rotate", "key.revoke", "tenant", "cluster"];

/** Return the value of a field for people. A field that ends in _ms is either a Unix time or a duration, and a
 * job's window is a time. */
function valueText(name, value) {
  if (!/_ms$|^window$/.test(name) || !/^\d{1,15}$/.test(value)) return value;
  if (!/(expires|taken)_ms$|^window$/.test(name)) return elapsed(Number(value));
  return Number(value) ? absolute(Number(value)) : "never";
}

function labelOf(name) {
  if (name === "metadata") return "owner";
  // Quotas keep the names that they have in commands.
  return name.startsWith("quotas.") ? name.replace("s.", " ") : name.replace(/_ms$/, "").replaceAll("_", " ");
}

/** Return a description of the fields that an audit record changed. */
function changes({ before, after }) {
  const names = [...new Set([...Object.keys(before), ...Object.keys(after)])];
  return names
    .filter((name) => before[name] !== after[name] && (after[name] ?? before[name]) !== "")
    .map((name) => {
      const [old, now] = [before[name], after[name]].map((value) => valueText(name, value));
      const label = labelOf(name);
      if (old === undefined || old === "") return `${label}: ${now}`;
      return now === undefined ? `${label} before: ${old}` : `${label}: ${old} → ${now}`;
    })
    .join(", ");
}

/** Return the key that performed an action. Its id distinguishes keys with the same name. */
function actorOf({ actor, address }) {
  if (!actor.key) return actor.tenant || "–";
  const details = [actor.key_name && `id ${actor.key}`, actor.tenant, address].filter(Boolean);
  return ["key ", own(actor.key_name || actor.key, { class: "own all" }), h("small", { class: "below" }, ` ${details.join(", ")}`)];
}

function targetOf({ action, target, target_tenant, before, after }) {
  const keyName = action.startsWith("key.") && (after.name ?? before.name);
  const details = [keyName && target.replace("key", " id"), target_tenant && !/^(tenant|cluster)\./.test(action) && ` of ${target_tenant}`];
  return [own(keyName ? `key ${keyName}` : target, { class: "own all" }), details.some(Boolean) && h("small", { class: "below" }, details)];
}

export function auditTable(records) {
  const rows = records.map((record) => ({
    key: String(record.seq),
    cells: [
      [since(record.when_ms), h("small", { class: "below" }, ` ${absolute(record.when_ms)}`)],
      record.action,
      targetOf(record),
      actorOf(record),
      own(changes(record), { class: "own all" }),
    ],
  }));
  const columns = [["When", "short"], ["Action"], ["Target", "named"], ["By", "short"], ["What changed", "wide"]];
  return table("Audit log", columns, rows, "No audit records match.");
}

async function loadRecords(scope, key) {
  const { action = "", target = "", hours = "" } = scope.params;
  const since_ms = hours ? Date.now() - Number(hours) * 3_600_000 : 0;
  const found = { records: [], cursor: 0 };
  // A filtered page may have fewer records than the limit.
  do {
    const page = await admin("audit.list", { tenant: scope.asked, action, target, key, since_ms, limit: PAGE, cursor: found.cursor });
    found.records.push(...page.records);
    found.cursor = page.cursor;
  } while (found.cursor && found.records.length < rowsOf(scope, PAGE, Infinity));
  return found;
}

export const audit = {
  id: "audit",
  title: "Audit log",
  about: "both",
  every: 10_000,
  allowed: (me) => me.role === "admin" && !me.prefix,
  async load(scope) {
    const key = scope.params.key?.trim() ?? "";
    // The table shows "key NAME". A name can itself begin like that, or look like an id.
    const bare = key.replace(/^key /, "");
    let found;
    for (const filter of new Set([KEY_ID.test(bare) && bare, `name:${key}`, `name:${bare}`].filter(Boolean))) {
      if (!found?.records.length) found = await loadRecords(scope, key && filter);
    }
    return found;
  },
  search(scope) {
    const { action = "", target = "", key = "", hours = "" } = scope.params;
    return searchForm(scope, [
      field("Target: a lock, session, key or tenant", h("input", { type: "search", name: "target", value: target })),
      field("Action", h("select", { name: "action" }, options(action, ACTIONS.map((one) => [one, one || "all"])))),
      field("Performed by (key id or name)", h("input", { name: "key", value: key, size: 12 })),
      field("Since", h("select", { name: "hours" }, options(hours, SINCE))),
      h("button", {}, "Search"),
    ]);
  },
  view: (scope, { records, cursor }) => [auditTable(records), cursor > 0 && showMore(scope, rowsOf(scope, PAGE, Infinity) + PAGE)],
};
