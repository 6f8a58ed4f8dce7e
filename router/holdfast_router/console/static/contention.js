// The Contention page, which lists the locks that clients wait for and their holders.

import { periodLink } from "./activity.js";
import { admin, orNote } from "./api.js";
import { bar, elapsed, h, hint, note, number } from "./dom.js";
import { heldFor, holder, nameOf, prefixOf, search } from "./locks.js";
import { rangeOf } from "./range.js";
import { sortable } from "./sorting.js";

const SHOWN = 50;

/** Load the most contended locks. */
export const loadContended = (scope, limit) => orNote(admin("lock.contended", { tenant: scope.asked, prefix: prefixOf(scope), limit }));

/** Return the table of contended locks. With `brief`, include only the columns that fit next to another table. */
export function contendedTable(scope, found, { brief = false } = {}) {
  if (!found.locks) return note(found);
  const longest = Math.max(...found.locks.map((one) => one.waited_ms));
  const columns = [
    ["Name", "named", ({ lock }) => nameOf(scope, lock), "name"],
    ["Waiting", "figure", ({ lock }) => h("span", { class: lock.waiters ? "warn" : null }, number(lock.waiters)), "waiters"],
    ["Time waited", "figure", (one) => [elapsed(one.waited_ms), !brief && bar(one.waited_ms, longest, "warn")], "waited_ms"],
    !brief && ["Waits", "figure", (one) => number(one.waits), "waits"],
    !brief && ["Found busy", "figure", (one) => number(one.busy), "busy"],
    [brief ? "Owner" : "Holder", null, ({ lock }) => holder(lock, { brief })],
    ["Held for", "figure", ({ lock }) => heldFor(lock), "held_ms"],
  ].filter(Boolean);
  const rows = found.locks.map((one) => ({
    key: one.lock.name,
    values: { ...one, ...one.lock, held_ms: one.lock.holders[0]?.held_ms },
    cells: columns.map(([, , cell]) => cell(one)),
  }));
  const heads = columns.map(([title, kind, , by]) => [title, kind, by]);
  let empty = `No client waited for a lock ${prefixOf(scope) ? "with this prefix " : ""}in the last minute.`;
  if (found.missing_groups?.length) empty = "No wait was found in the groups that responded.";
  const order = { by: "waited_ms", descending: true };
  return [
    found.missing_groups?.length > 0 &&
      h("p", { class: "problem" }, `This list omits the locks of groups that are not responding: ${found.missing_groups.join(", ")}.`),
    sortable(scope, "Contended locks", heads, rows, empty, { order }),
  ];
}

export const contention = {
  id: "contention",
  title: "Contention",
  every: 10_000,
  load: (scope) => loadContended(scope, SHOWN),
  search,
  view: (scope, found) => [
    contendedTable(scope, found),
    found.locks && hint(
      "These figures cover the current waits, and those that ended in the last 60 to 65 seconds. “Found busy” counts the acquires that did " +
        "not wait. If hundreds of locks are contended at once, the figures of the less contended ones are too low.",
    ),
    periodLink(scope, rangeOf(scope, "24h")),
  ],
};
