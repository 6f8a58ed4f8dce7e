// The URL, which holds the whole view, and the controls that change it.
//
// URLs have the form #/PAGE?NAME=VALUE. Lock names are in the fragment, so page URLs do not reveal them to servers or
// logs. Besides its own filters, a page can have these parameters:
//   range, since, until  the time range, which links pass on to other pages
//   sort                 the column that sorts the page's table, after a "-" if the order is descending
//   after                the cursor of each page that the user has turned to. Lists can only be read forwards, so going
//                        back needs them all
//   rows                 the length of a list that the user has extended

import { h, number } from "./dom.js";

const NO_RANGE = { range: undefined, since: undefined, until: undefined };

/** Return the page id and the parameters of the current URL. */
export function address() {
  const [id, search] = location.hash.replace(/^#\/?/, "").split(/\?(.*)/s);
  const found = new URLSearchParams(search);
  return { id, params: { ...Object.fromEntries(found), after: found.getAll("after") } };
}

/** Return the URL of a page with `params` and then `changes`, omitting empty values. A new range replaces all of the old one. */
export function link(id, params = {}, changes = {}) {
  const hasRange = Object.keys(NO_RANGE).some((name) => name in changes);
  const all = Object.entries({ ...params, ...(hasRange && NO_RANGE), ...changes });
  const search = String(new URLSearchParams(all.flatMap(([name, values]) => [values].flat().filter(Boolean).map((one) => [name, one]))));
  return `#/${id}${search && "?"}${search}`;
}

/** Change how the page's table is shown. Unlike a link, this keeps the page open, with its data, focus and scroll position. */
function adjust(scope, changes) {
  const url = scope.here(changes);
  if (url !== location.hash) history.pushState(null, "", url);
  scope.params = address().params;
  scope.reload();
}

/** Return a search form. By default, its fields become parameters of this page, whose list starts again from the top. */
export function searchForm(scope, fields, urlOf = (given) => scope.here({ ...given, after: [] })) {
  const submit = (event) => {
    event.preventDefault();
    const url = urlOf(Object.fromEntries(new FormData(event.target)));
    if (url === location.hash) scope.reload();
    else location.hash = url;
  };
  return h("form", { class: "filters", role: "search", onsubmit: submit }, fields);
}

/** Return the chosen order as {by, descending}, or `usual` unless the URL has one of these column names. */
export function orderOf({ params: { sort = "" } }, names, usual) {
  const by = sort.replace(/^-/, "");
  return names.includes(by) ? { by, descending: by !== sort } : usual;
}

export const sortBy = (scope, { by, descending }) => adjust(scope, { sort: descending ? `-${by}` : by, after: [] });

/** Return the cursor of the page that is shown. */
export const cursorOf = (scope) => scope.params.after.at(-1) ?? "";

/** Return the buttons that turn the pages of the table before them. `next` is the cursor of the next page, if there is one. */
export function pager(scope, next) {
  const cursors = scope.params.after;
  const button = (text, after, enabled) => {
    const onclick = (event) => {
      adjust(scope, { after });
      event.target.parentElement.previousElementSibling.scrollIntoView();
    };
    return h("button", { type: "button", "data-key": text, disabled: !enabled, onclick }, text);
  };
  return (
    Boolean(next || cursors.length) &&
    h(
      "div",
      { class: "toolbar", "data-key": "pager" },
      h("p", { class: "lead" }, `Page ${number(cursors.length + 1)}`),
      button("Previous", cursors.slice(0, -1), cursors.length),
      button("Next", [...cursors, next], next),
    )
  );
}

/** Return the number of rows that a list shows, from `least` to `most`. `name` tells apart the lists of one page. */
export const rowsOf = (scope, least, most, name = "rows") => Math.min(Math.max(parseInt(scope.params[name], 10) || 0, least), most);

/** Return the button that extends a list to this number of rows. */
export const showMore = (scope, rows, name = "rows") =>
  h("button", { type: "button", onclick: () => adjust(scope, { [name]: rows }) }, "Show more");
