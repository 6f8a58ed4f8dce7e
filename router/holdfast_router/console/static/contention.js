// The Contention page, which lists the locks that clients wait for and their holders.

import { periodLink } from "./activity.js";
import { admin, ask, orNote, query } from "./api.js";
import { bar, elapsed, h, hint, note, number } from "./dom.js";
import { heldFor, holder, nameOf, prefixOf, search } from "./locks.js";
import { rangeOf } from "./range.js";
import { sortable } from "./sorting.js";

const SHOWN = 50;

/** Load the most contended locks. A cluster below level 4 does not sample contention, so the router scans the list of locks
 * for queues instead. */
export async function loadContended(scope, limit) {
  const asked = { tenant: scope.asked, prefix: prefixOf(scope) };
  const sampled = await orNote(admin("lock.contended", { ...asked, limit }));
  if (!sampled.needsUpgrade) return sampled;
  const queued = await orNote(ask("GET", query("awaited", asked)));
  return { ...sampled, ...queued, locks: queued.locks?.slice(0, limit).map((lock) => ({ lock })) };
}

/** Return the table of contended locks. With `brief`, include only the columns that fit next to another table. */
export function contendedTable(scope, found, { brief = false } = {}) {
  if (!found.locks) return note(found);
  const isSampled = !found.needsUpgrade;
  const longest = Math.max(...found.locks.map((one) => one.waited_ms));
  const columns = [
    ["Name", "named", ({ lock }) => nameOf(scope, lock), "name"],
    ["Waiting", "figure", ({ lock }) => h("span", { class: lock.waiters ? "warn" : null }, number(lock.waiters)), "waiters"],
    isSampled && ["Time waited", "figure", (one) => [elapsed(one.waited_ms), !brief && bar(one.waited_ms, longest, "warn")], "waited_ms"],
    isSampled && !brief && ["Waits", "figure", (one) => number(one.waits), "waits"],
    isSampled && !brief && ["Found busy", "figure", (one) => number(one.busy), "busy"],
    [brief ? "Owner" : "Holder", null, ({ lock }) => holder(lock, { brief })],
    ["Held for", "figure", ({ lock }) => heldFor(lock), "held_ms"],
  ].filter(Boolean);
  const rows = found.locks.map((one) => ({
    key: one.lock.name,
    values: { ...one, ...one.lock, held_ms: one.lock.holders[0]?.held_ms },
    cells: columns.map(([, , cell]) => cell(one)),
  }));
  const heads = columns.map(([title, kind, , by]) => [title, kind, by]);
  const empty = isSampled ? "No client waited for a lock in the last minute." : "No client is waiting for a lock.";
  const order = { by: isSampled ? "waited_ms" : "waiters", descending: true };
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
  view: (scope, found) => [
    search(scope, "contention"),
    contendedTable(scope, found),
    found.locks && (note(found) || hint("These figures come from a sample of the last minute. “Found busy” counts the acquires that did not wait.")),
    found.whole === false && hint(`Only the first ${number(found.looked_at)} locks were checked. Search by prefix to narrow the list.`),
    periodLink(scope, rangeOf(scope, "24h")),
  ],
};
