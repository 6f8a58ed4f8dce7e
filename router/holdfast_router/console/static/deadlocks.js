// The Deadlocks page, which lists the cycles of tasks and threads that wait for each other's locks.

import { admin } from "./api.js";
import { duration, elapsed, h, hint, number, own, processText, since, table } from "./dom.js";
import { nameOf } from "./locks.js";

const KEPT_MS = 3_600_000;
const COLUMNS = [["Process"], ["Task or thread"], ["Holds", "named"], ["Waits for", "named"], ["Waited", "figure"]];

function cycle(scope, found) {
  const link = (name) => nameOf(scope, { name });
  const rows = found.waiters.map((one, index) => ({
    key: String(index),
    cells: [
      processText(one.process) || one.address,
      [one.task && own(one.task), one.failed && h("span", { class: "warn" }, " got a Deadlock error")],
      one.holds.flatMap((name, at) => [at > 0 && ", ", link(name)]),
      link(one.waits_for),
      elapsed(one.waited_ms),
    ],
  }));
  const title = `Deadlock ${found.id}`;
  return h(
    "section",
    { class: "stack", "data-key": found.id },
    h("h2", {}, title),
    h("p", {}, h("span", { class: found.ended ? null : "bad" }, found.ended ? "Ended." : "Still waiting."), " Detected ", since(found.detected_ms), "."),
    table(title, COLUMNS, rows, ""),
    found.omitted > 0 && hint(`Waiters not shown: ${number(found.omitted)}.`),
  );
}

/** Return the period and the locks that the list covers. A router remembers deadlocks only while it runs. */
function coverage({ activity: { uptime_ms }, me }) {
  const period = uptime_ms < KEPT_MS ? `since this router started ${duration(uptime_ms)} ago. Earlier ones are not known` : "in the last hour";
  return `${me.prefix ? "under your key's prefix " : ""}${period}.`;
}

export const deadlocks = {
  id: "deadlocks",
  title: "Deadlocks",
  every: 5_000,
  load: (scope) => admin("lock.deadlocks", { tenant: scope.asked }),
  view: (scope, found) => [
    found.deadlocks.map((one) => cycle(scope, one)),
    h("p", {}, `${found.deadlocks.length ? "These deadlocks were" : "No deadlock was"} detected ${coverage(scope)}`),
    hint("Deadlocks are detected among the tasks and threads of the Python SDK. To end one, stop one of its programs or break one of its locks. " +
      'A blocked program keeps a broken lock until its lease expires, unless you select "Do not wait".'),
  ],
};
