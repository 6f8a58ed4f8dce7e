// The Deadlocks page, which lists the cycles of tasks and threads that wait for each other's locks.

import { admin } from "./api.js";
import { elapsed, h, hint, number, own, processText, since, table } from "./dom.js";
import { nameOf } from "./locks.js";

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

export const deadlocks = {
  id: "deadlocks",
  title: "Deadlocks",
  every: 5_000,
  load: (scope) => admin("lock.deadlocks", { tenant: scope.asked }),
  view: (scope, found) => [
    found.deadlocks.length ? found.deadlocks.map((one) => cycle(scope, one)) : h("p", {}, "No deadlock was detected in the last hour."),
    hint("Deadlocks are detected among the tasks and threads of the Python SDK. To end one, stop one of its programs or break one of its locks."),
  ],
};
