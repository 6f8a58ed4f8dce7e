// The part of a tree lock's page that shows its conflicts with the tree locks above and below its name.

import { ask, orNote, query } from "./api.js";
import { hint, note, number, panel, table } from "./dom.js";
import { heldFor, holder, nameOf } from "./locks.js";

const COLUMNS = [["Name", "named"], ["Holder"], ["Held for", "figure"], ["Waiting", "figure"]];

/** Load the conflicts of a lock from `lock.history`, as a result of `orNote`. Other locks than tree locks have none. */
export const loadTree = (scope, { lock, waiters }) =>
  [...lock.holders, ...waiters].some((one) => one.tree) ? orNote(ask("GET", query("tree", { tenant: scope.asked, name: lock.name }))) : {};

/** Return the summary of a lock's waiters, here and at other names. */
export function waitingText(lock, { blockers = [], blocked = [], note: failure, is_cut_short }) {
  const own = lock.waiters > 0 && `${number(lock.waiters)} waiting${blockers.length ? ", blocked by another tree lock" : ""}`;
  const others = blocked.length > 0 && "Other tree locks are waiting for this one";
  return [own, others].filter(Boolean).join(". ") || (failure || is_cut_short ? "No waiters for this name" : "No waiters");
}

export function treePanels(scope, { lock, waiters, tree }) {
  const row = (one) => ({ key: one.name, cells: [nameOf(scope, one), holder(one, { brief: false }), heldFor(one), number(one.waiters)] });
  const list = (title, locks = []) => locks.length > 0 && panel(title, table(title, COLUMNS, locks.map(row), ""));
  const mayBeHidden = scope.me.prefix !== "" && !lock.holder_count && waiters.length > 0 && tree.blockers?.length === 0;
  return [
    note(tree),
    list("Blocked by", tree.blockers),
    list("Waiting for this lock", tree.blocked),
    tree.is_cut_short && hint("This tree has too many locks to check them all, so there may be further conflicts."),
    mayBeHidden && hint("A tree lock outside your key's prefix may be blocking this one."),
  ];
}
