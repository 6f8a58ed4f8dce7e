// The Locks page, and the table cells that other pages share with it.

import { admin } from "./api.js";
import { duration, elapsed, field, h, number, own, processText } from "./dom.js";
import { sortNames, sortable } from "./sorting.js";
import { cursorOf, orderOf, pager, searchForm } from "./view.js";

const PAGE = 100;
const EVERY_MS = 5000;

/** Return the owner, which is the hold's metadata, or "an agent" for a delegated hold: the agent may not have reported which process, if any,
 * uses the lock. */
export const ownerOf = (hold, properties) =>
  hold.delegated ? "an agent" : hold.metadata && own(hold.metadata, properties);

/** Return the process of a holder or waiter, followed by its key and address. */
export const origin = (one) =>
  one.process ? [processText(one.process), " ", h("small", { class: "below" }, caller(one))] : caller(one);

/** Return the key and address of a holder or waiter. */
export const caller = (one) =>
  one.key && ["key ", own(one.key_name || one.key, { class: "own all", title: `Key ${one.key}` }), ` at ${one.address}`];

export const heldFor = ({ holders: [first] }) => first && elapsed(first.held_ms);

const others = (lock) => lock.holder_count > 1 && ` and ${number(lock.holder_count - 1)} more`;

/** Return a short description of the lock's holders. */
export function holder(lock, { brief = true } = {}) {
  const [first] = lock.holders;
  if (!first) return lock.closed_ms ? `closed for ${duration(lock.closed_ms)}` : "none";
  const name = ownerOf(first) || processText(first.process) || first.address || `token ${first.token}`;
  return [name, others(lock), !brief && h("small", { class: "below" }, caller(first))];
}

export const nameOf = (scope, lock, params) => h("a", { href: scope.to("lock", { name: lock.name, ...params }) }, own(lock.name));

export const prefixOf = (scope) => scope.params.prefix ?? scope.me.prefix;

export const search = (scope) =>
  searchForm(scope, [
    field("Name prefix", h("input", { type: "search", name: "prefix", value: prefixOf(scope), "aria-keyshortcuts": "/" })),
    h("button", {}, "Search"),
  ]);

/** Return a warning if some groups are missing from a sorted list. */
export const incomplete = (groups) =>
  groups.length > 0 &&
  h("p", { class: "note warn" }, `This list is partial: group ${groups.join(", ")} could not be read completely.`);

const COLUMNS = [
  ["Name", "wide", "name"], ["Owner"], ["Process, key and address"], ["Held for", "figure", "age"], ["Waiting", "figure"], ["Used as"],
];
const BY_NAME = { by: "name" };
const sortedBy = (scope) => orderOf(scope, sortNames(COLUMNS), BY_NAME).by;

export const locks = {
  id: "locks",
  title: "Locks",
  every: EVERY_MS,
  load: (scope) =>
    admin("lock.list", { tenant: scope.asked, prefix: prefixOf(scope), limit: PAGE, order: sortedBy(scope), cursor: cursorOf(scope) }),
  search,
  view(scope, { locks, cursor, incomplete_groups }) {
    const rows = locks.map((lock) => ({
      key: lock.name,
      cells: [
        nameOf(scope, lock),
        lock.holders[0] ? [ownerOf(lock.holders[0]) || "–", others(lock)] : holder(lock),
        lock.holders[0] && origin(lock.holders[0]),
        heldFor(lock),
        lock.waiters ? number(lock.waiters) : "",
        [
          lock.holders.some((one) => one.tree) && "tree",
          ...lock.marks.map(({ kind }) => (kind === "window" ? "job" : kind)),
          lock.checkpoint && "checkpoint",
        ].filter(Boolean).join(", "),
      ],
    }));
    let empty = "No locks are in use. To acquire a lock, run: holdfast lock deploy -- sleep 60";
    if (prefixOf(scope)) empty = "No locks with this prefix are in use.";
    if (sortedBy(scope) === "age") empty = "No such locks are held.";
    if (cursorOf(scope)) empty = "There are no further locks.";
    if (incomplete_groups.length) empty = "No lock was found in the groups that responded.";
    return [
      incomplete(incomplete_groups),
      sortable(scope, "Locks in use", COLUMNS, rows, empty, { order: BY_NAME, isSorted: true, isOneWay: true }),
      pager(scope, cursor),
    ];
  },
};
