// The Jobs, Queues and Elections pages. The router finds their rows by scanning the list of locks.

import { ask, query } from "./api.js";
import { duration, elapsed, h, hint, number, own } from "./dom.js";
import { nameOf, origin, prefixOf, search } from "./locks.js";
import { sortable } from "./sorting.js";

const SHOWN = 200;
const DATE_MS_MAX = 8.64e15;
const dated = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "long" });

/** Return a page that lists one kind of recipe. `rows` converts what the router has found into the rows of a table. */
const page = (id, title, { columns, rows, empty, explanation, order = { by: "name" } }) => ({
  id,
  title,
  every: 10_000,
  async load(scope) {
    const all = { found: [], looked_at: 0, cursor: "" };
    scope.kept.scans ??= 1;
    for (let at = 0; at === 0 || (all.cursor && at < scope.kept.scans); at += 1) {
      const part = await ask("GET", query("recipes", { kind: id, tenant: scope.asked, prefix: prefixOf(scope), cursor: all.cursor }));
      Object.assign(all, { found: all.found.concat(part.found), looked_at: all.looked_at + part.looked_at, cursor: part.cursor });
    }
    return all;
  },
  view(scope, { found, looked_at, cursor }) {
    const button = (text, work) => h("button", { type: "button", onclick: () => (work(), scope.reload()) }, text);
    const all = rows(scope, found);
    const shown = (scope.kept.shown ??= SHOWN);
    return [
      hint(explanation),
      search(scope, id),
      cursor && [
        h("p", { class: "note warn" }, h("strong", {}, "Partial figures."), ` Only ${number(looked_at)} names were checked. ` +
          "Search by prefix, or check more."),
        button("Check more names", () => (scope.kept.scans += 1)),
      ],
      sortable(scope, title, columns, all, cursor ? "None of the checked names matches." : empty, { order, limit: shown }),
      all.length > shown && button("Show more", () => (scope.kept.shown += SHOWN)),
    ].filter(Boolean);
  },
});

/** Return the date and time of a job's mark. A client can store any number in it. */
const timeOf = (ms) => (ms > DATE_MS_MAX ? String(ms) : h("time", { datetime: new Date(ms).toISOString() }, dated.format(ms)));

export const jobs = page("jobs", "Jobs", {
  columns: [
    ["Job", "named", "name"], ["Last window", "short", "window"], ["State", null, "running"], ["Waiting", "figure", "waiters"],
    ["Record expires in", "figure", "kept"],
  ],
  rows: (scope, found) =>
    found.map((lock) => {
      const { value, remaining_ms } = lock.marks.find((mark) => mark.kind === "window");
      const [run] = lock.holders;
      const age = Date.now() - value;
      return {
        key: lock.name,
        values: { name: lock.name, window: value, running: run?.held_ms, waiters: lock.waiters, kept: remaining_ms || Infinity },
        cells: [
          nameOf(scope, lock),
          [timeOf(value), h("small", { class: "below" }, age < 0 ? ` in ${duration(-age)}` : ` ${duration(age)} ago`)],
          run ? [h("span", { class: "good" }, `running for ${elapsed(run.held_ms)}`), h("small", { class: "below" }, " ", origin(run))] : "idle",
          number(lock.waiters),
          remaining_ms ? duration(remaining_ms) : "never",
        ],
      };
    }),
  empty: "No job has run recently. To run one, use client.once(), or: holdfast lock report --once-per 1h -- ./report.sh",
  explanation: "A job appears once it has recorded a window. The time is the start of that window, or the start of the run for a " +
    "job with a time zone or an offset.",
});

/** Merge the parts of each queue that different scans have found. */
function merged(parts) {
  return [...Map.groupBy(parts, (part) => part.name)].map(([name, all]) => {
    const sum = (figure) => all.reduce((total, part) => total + part[figure], 0);
    return { name, available: sum("available"), claimed: sum("claimed"), longest_ms: Math.max(...all.map((part) => part.longest_ms)) };
  });
}

export const queues = page("queues", "Queues", {
  columns: [["Queue", "wide", "name"], ["Available", "figure", "available"], ["Claimed", "figure", "claimed"], ["Oldest claim", "figure", "longest_ms"]],
  rows: (scope, found) =>
    merged(found).map((queue) => ({
      key: `queue ${queue.name}`,
      values: queue,
      cells: [
        queue.name.startsWith(scope.me.prefix) && queue.name
          ? h("a", { href: scope.to("locks", { prefix: queue.name }) }, own(queue.name))
          : own(queue.name || "(no prefix)"),
        number(queue.available),
        number(queue.claimed),
        queue.claimed ? elapsed(queue.longest_ms) : "–",
      ],
    })),
  empty: "No names are offered. To offer work, use client.offer().",
  explanation: "A queue is the offered names that are the same up to their last slash or colon. A name is claimed while a worker holds it.",
});

export const elections = page("elections", "Elections", {
  // Terms usually last far longer than the holds of ordinary locks.
  order: { by: "held_ms", descending: true },
  columns: [
    ["Election", "named", "name"], ["Leader's value", null, "value"], ["Leader"], ["Leading for", "figure", "held_ms"],
    ["Token", "figure", "token"], ["Other candidates", "figure", "waiters"],
  ],
  rows: (scope, found) =>
    found.map((lock) => {
      const [leader] = lock.holders;
      return {
        key: lock.name,
        values: { name: lock.name, value: leader.metadata, held_ms: leader.held_ms, token: leader.token, waiters: lock.waiters },
        cells: [
          nameOf(scope, lock),
          leader.metadata ? own(leader.metadata) : leader.metadata_base64 ? own(`base64: ${leader.metadata_base64}`) : "–",
          origin(leader),
          elapsed(leader.held_ms),
          String(leader.token),
          number(lock.waiters),
        ],
      };
    }),
  empty: "No election has a leader with a value or with other candidates. To hold one, use client.election().",
  explanation: "The service stores an election as an exclusive lock. This page lists those whose holder has a value or has " +
    "waiters, so it includes ordinary locks that do. A leader with an empty value and no other candidates appears only under Locks. " +
    "Open an election to see its candidates and earlier leaders.",
});
