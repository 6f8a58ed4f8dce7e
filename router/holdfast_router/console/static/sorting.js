// Tables that the user can sort by pressing a column title.

import { announce, h, table } from "./dom.js";

const collator = new Intl.Collator("en", { numeric: true });
const compare = (one, other) => (typeof one === "string" ? collator.compare(one, other) : one - other);

/** Return the rows in the given order. Rows without a value come last. */
function ordered(rows, { by, descending }) {
  const known = rows.filter((row) => row.values[by] !== undefined);
  known.sort((one, other) => (descending ? -1 : 1) * compare(one.values[by], other.values[by]));
  return [...known, ...rows.filter((row) => row.values[by] === undefined)];
}

/** Return a table like `table`. A column [title, class, name] can be sorted, and each row then has `values` by name.
 * `order` is the initial {by, descending}. The user's choice is stored in scope.kept.order, and the page is reloaded. With
 * `isSorted`, the page's `load` has already put the rows in that order. Only the rows from `start` to `limit` are shown. */
export function sortable(scope, caption, columns, rows, empty, { order, isSorted = false, start = 0, limit = Infinity }) {
  const now = scope.kept.order ?? order;
  const found = table(caption, columns, (isSorted ? rows : ordered(rows, now)).slice(start, limit), empty);
  found.querySelectorAll("thead th").forEach((cell, at) => {
    const [title, kind, by] = columns[at];
    if (!by) return;
    const choose = () => {
      // The largest figures are the most interesting ones.
      const descending = by === now.by ? !now.descending : Boolean(kind?.startsWith("figure"));
      Object.assign(scope.kept, { order: { by, descending }, cursors: [] });
      announce(`Sorted by ${title}, ${descending ? "descending" : "ascending"}`);
      scope.reload();
    };
    cell.classList.add("sorts");
    if (by === now.by) cell.setAttribute("aria-sort", now.descending ? "descending" : "ascending");
    cell.replaceChildren(h("button", { type: "button", onclick: choose }, title));
  });
  return found;
}
