// Tables with a row for each tenant, which are sorted over all tenants and shown in pages.

import { sortable } from "./sorting.js";
import { cursorOf, pager } from "./view.js";

const PAGE = 100;
const BY_ID = { by: "id", descending: false };

/** The cursors of these tables are row numbers. */
const startOf = (scope) => parseInt(cursorOf(scope), 10) || 0;

/** Return the tenants up to and beyond the current page. `read` fetches the tenants after a cursor, in order of id, so any
 * other order needs all of them. */
export async function loadTenants(scope, read) {
  const { sort = BY_ID.by } = scope.params;
  // One further row shows that there is a next page. The operator may be in the list, but has no row.
  const needed = sort === BY_ID.by ? startOf(scope) + PAGE + 1 : Infinity;
  const [parts, tenants] = [[], []];
  do {
    parts.push(await read(parts.at(-1)?.cursor ?? ""));
    tenants.push(...parts.at(-1).tenants);
  } while (parts.at(-1).cursor && tenants.length <= needed);
  return { parts, tenants, requests: parts.length };
}

/** Return the table and its buttons. `rows` has a row for each loaded tenant, and the first column is sorted as "id". */
export function tenantTable(scope, caption, columns, rows, empty = "There are no tenants.") {
  const start = startOf(scope);
  const limit = start + PAGE;
  // Keep the router's order of ids, which differs from the browser's order of strings.
  const ranked = rows.map((row, id) => ({ ...row, values: { ...row.values, id } }));
  return [
    sortable(scope, caption, columns, ranked, start ? "There are no further tenants." : empty, { order: BY_ID, start, limit }),
    pager(scope, rows.length > limit ? String(limit) : ""),
  ];
}
