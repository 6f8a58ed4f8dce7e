// The Locks page, and the table cells that other pages share with it.

import { admin } from "./api.js";
import { duration, elapsed, field, h, number, own, table } from "./dom.js";

const PAGE = 100;
const LIMIT_MAX = 1000;
const EVERY_MS = 5000;

/** Return the holder's metadata, or "an agent" for a delegated hold: the agent may not have reported which process, if any,
 * uses the lock. */
export const nameOfHolder = (hold) => (hold.delegated ? "an agent" : hold.metadata && own(hold.metadata));

/** Return the key and address of a holder or waiter. A cluster below level 4 does not record them. */
export const caller = (one) =>
  one.key && [own(one.key_name || one.key, { class: "own all", title: `Key ${one.key}` }), ` at ${one.address}`];

export const heldFor = ({ holders: [first] }) => first && elapsed(first.held_ms);

/** Return a short description of the lock's holders. */
export function holder(lock, { brief = true } = {}) {
  const [first] = lock.holders;
  if (!first) return lock.closed_ms ? `closed for ${duration(lock.closed_ms)}` : "none";
  const others = lock.holder_count > 1 && ` and ${number(lock.holder_count - 1)} more`;
  return [nameOfHolder(first) || first.address || `token ${first.token}`, others, !brief && h("small", { class: "below" }, caller(first))];
}

export const nameOf = (scope, lock) => h("a", { href: scope.to("lock", { name: lock.name }) }, own(lock.name));

export function search(scope, id) {
  const submit = (event) => {
    event.preventDefault();
    location.hash = scope.to(id, { prefix: event.target.elements.prefix.value });
  };
  const prefix = scope.params.prefix ?? scope.me.prefix;
  return h(
    "form",
    { class: "filters", role: "search", onsubmit: submit },
    field("Name prefix", h("input", { type: "search", name: "prefix", value: prefix, "aria-keyshortcuts": "/" })),
    h("button", {}, "Search"),
  );
}

export const prefixOf = (scope) => scope.params.prefix ?? scope.me.prefix;

export const locks = {
  id: "locks",
  title: "Locks",
  every: EVERY_MS,
  async load(scope) {
    const found = { locks: [], cursor: "" };
    scope.kept.pages ??= 1;
    // A page may be short or empty when the list spans several groups.
    do {
      const limit = Math.min(PAGE * scope.kept.pages, LIMIT_MAX);
      const page = await admin("lock.list", { tenant: scope.asked, prefix: prefixOf(scope), limit, cursor: found.cursor });
      found.locks.push(...page.locks);
      found.cursor = page.cursor;
    } while (found.cursor && found.locks.length < PAGE * scope.kept.pages);
    return found;
  },
  view(scope, { locks, cursor }) {
    const more = () => {
      scope.kept.pages += 1;
      scope.reload();
    };
    // The router returns the locks group by group, so sort them by name.
    const sorted = [...locks].sort((one, other) => (one.name < other.name ? -1 : 1));
    const rows = sorted.map((lock) => ({
      key: lock.name,
      cells: [
        nameOf(scope, lock),
        holder(lock),
        lock.holders[0] && caller(lock.holders[0]),
        heldFor(lock),
        lock.waiters ? number(lock.waiters) : "",
        [...(lock.holders.some((one) => one.tree) ? ["tree"] : []), ...lock.marks.map((one) => one.kind)].join(", "),
      ],
    }));
    const columns = [["Name", "wide"], ["Holder"], ["Key and address"], ["Held for", "figure"], ["Waiting", "figure"], ["Tree, marks"]];
    const empty = prefixOf(scope)
      ? "No locks with this prefix are in use."
      : "No locks are in use. To acquire a lock, run: holdfast lock deploy -- sleep 60";
    return [
      search(scope, "locks"),
      table("Locks in use", columns, rows, empty),
      cursor && h("button", { type: "button", onclick: more }, "Show more"),
    ];
  },
};
