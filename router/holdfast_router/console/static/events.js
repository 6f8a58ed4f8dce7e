// The dated list of the cluster's events, which the Cluster page shows.

import { admin, cached, orNote } from "./api.js";
import { absolute, elapsed, h, hint, number, panel, sentence, table } from "./dom.js";
import { noHistory } from "./range.js";
import { rowsOf, showMore } from "./view.js";

const SHOWN = 15;
const SHOWN_MAX = 200;
const EVERY_MS = 10_000;
const RANGE_MS = 400 * 86_400_000;

/** Load the newest events, as a result of `orNote`. They change less often than the rest of the page, so they are kept. */
export function loadEvents(scope) {
  const limit = rowsOf(scope, SHOWN, SHOWN_MAX);
  return cached(scope.kept, `events ${limit}`, EVERY_MS, () => orNote(admin("cluster.events", { since_ms: Date.now() - RANGE_MS, limit })));
}

function row({ from_ms, to_ms, kind, text, count }) {
  const lasted = to_ms === null ? h("span", { class: "bad" }, "still going on") : to_ms > from_ms && elapsed(to_ms - from_ms);
  return { cells: [absolute(from_ms), lasted, kind, [sentence(text), count > 1 && ` (${number(count)} times)`]] };
}

export function eventsPanel(scope, { note, events, cursor }) {
  if (note) return panel("Events", noHistory(note.message));
  const older = rowsOf(scope, SHOWN, SHOWN_MAX) === SHOWN_MAX
    ? hint("For older events, run ", h("code", {}, "holdfast cluster events --since TIME"), ".")
    : showMore(scope, SHOWN_MAX);
  const columns = [["Began", "short"], ["Lasted", "short"], ["Kind"], ["Event", "wide"]];
  return panel("Events", table("Events", columns, events.map(row), "No event has been recorded."), cursor && older);
}
