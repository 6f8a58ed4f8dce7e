// The times of a job, which the Jobs page and the Lock page both show.

import { ask, orNote, query } from "./api.js";
import { facts, h, panel } from "./dom.js";

const DATE_MS_MAX = 8.64e15;
const dated = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "long", hourCycle: "h23" });

/** Return a Unix time in milliseconds as a date and time. A client can store any number as its window. */
export const dateOf = (ms) => (ms > DATE_MS_MAX ? String(ms) : h("time", { datetime: new Date(ms).toISOString() }, dated.format(ms)));

/** Return one of a job's times, or null if its record does not give that time. */
export const timeOf = (seconds) => (seconds === null ? null : dateOf(1000 * seconds));

/** Return the job that has the name of `lock`, if there is one. A job that has stopped has neither a mark nor a holder. */
export async function loadJob(scope, { name, marks, holder_count }) {
  if (holder_count > 0 && !marks.some((mark) => mark.kind === "window")) return undefined;
  const { found = [] } = await orNote(ask("GET", query("recipes", { kind: "jobs", tenant: scope.asked, prefix: name })));
  return found.find((job) => job.name === name);
}

export const jobPanel = (job) =>
  panel("Job", facts([
    ["Last run", timeOf(job.started_s)],
    ["Last used window", timeOf(job.window_s)],
    [job.overdue ? "Overdue since" : "Overdue at", timeOf(job.overdue_s)],
  ]));
