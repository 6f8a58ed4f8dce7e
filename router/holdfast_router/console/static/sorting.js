// Tables that the user can sort by pressing a column title.

import { announce, h, table } from "./dom.js";
import { orderOf, sortBy } from "./view.js";

const collator = new Intl.Collator("en", { numeric: true });
const compare = (one, other) => (typeof one === "string" ? collator.compare(one, other) : one - other);

/** Return the rows in the given order. Rows without a value come last. */
function ordered(rows, { by, descending }) {
  const known = rows.filter((row) => row.values[by] !== undefined);
  known.sort((one, other) => (descending ? -1 : 1) * compare(one.values[by], other.values[by]));
  return [...known, ...rows.filter((row) => row.values[by] === undefined)];
}

/** Return the names of the columns that can be sorted. */
export const sortNames = (columns) => columns.map(([, , by]) => by).filter(Boolean);

/** Return a table like `table`. A column [title, class, name] can be sorted, and each row then has `values` by name.
 * `order` is the {by, descending} that applies unless the URL has another. With `isSorted`, the page's `load` has already
 * put the rows in order. With `isOneWay`, a column cannot be reversed. Only the rows from `start` to `limit` are shown. */
export function sortable(scope, caption, columns, rows, empty, { order, isSorted = false, isOneWay = false, start = 0, limit = Infinity }) {
  const now = orderOf(scope, sortNames(columns), order);
  const found = table(caption, columns, (isSorted ? rows : ordered(rows, now)).slice(start, limit), empty);
  found.querySelectorAll("thead th").forEach((cell, at) => {
    const [title, kind, by] = columns[at];
    if (!by) return;
    const choose = () => {
      // The largest figures are the most interesting ones.
      const descending = by === now.by && !isOneWay ? !now.descending : Boolean(kind?.startsWith("figure"));
      sortBy(scope, { by, descending });
      announce(`Sorted by ${title}, ${descending ? "descending" : "ascending"}`);
    };
    cell.classList.add("sorts");
    if (by === now.by) cell.setAttribute("aria-sort", now.descending ? "descending" : "ascending");
    cell.replaceChildren(h("button", { type: "button", onclick: choose }, title));
  });
  return found;
}
