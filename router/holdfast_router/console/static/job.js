// The outcome and the times of a job, which the Jobs page and the Lock page both show, and its runs.

import { ask, orNote, query } from "./api.js";
import { elapsed, facts, h, hint, own, panel, table } from "./dom.js";
import { dropped } from "./losses.js";
import { noHistory } from "./range.js";
import { rowsOf, showMore } from "./view.js";

/** The label and the class of each outcome, starting with the worst. */
export const OUTCOMES = {
  lost: ["crashed or lost its lease", "bad"],
  failed: ["failed", "bad"],
  ended: ["ended without a report"],
  unknown: ["not known"],
  succeeded: ["succeeded", "good"],
};
const RUNS_SHOWN = 10;
const RUNS_SHOWN_MAX = 1000;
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

/** Return the outcome of a run, or a job's last one. */
export function outcomeOf({ outcome, running }) {
  const [label, kind] = OUTCOMES[outcome];
  return h("span", { class: kind }, outcome === "unknown" && running ? "–" : label);
}

export const runsShown = (scope) => rowsOf(scope, RUNS_SHOWN, RUNS_SHOWN_MAX, "runs");

/** Load a job's latest runs, and apart from them its failed ones, which its later runs would push out of the list. */
export const loadRuns = (scope, name) =>
  Promise.all(["", "true"].map((failed) => orNote(ask("GET", query("runs", { tenant: scope.asked, name, failed, limit: runsShown(scope) })))));

function runTable(caption, runs) {
  const rows = runs.map((run) => ({
    key: String(run.token),
    cells: [
      run.window_ms === null ? "–" : dateOf(run.window_ms),
      dateOf(run.started_ms),
      elapsed(run.took_ms),
      [run.host ? own(run.host) : "–", h("small", { class: "below" }, " ", own(run.holder))],
      [outcomeOf(run), run.detail && [": ", own(run.detail, { class: "own all" })]],
    ],
  }));
  const columns = [["Time window", "short"], ["Start", "short"], ["Duration", "figure"], ["Host"], ["Outcome"]];
  return [h("h3", {}, caption), table(caption, columns, rows, "No run has been recorded in the last two weeks.")];
}

function runTables(scope, [latest, failed]) {
  const failure = latest.note ?? failed.note;
  if (failure) return noHistory(failure.message);
  if (!latest.recording) return hint("This cluster keeps only a job's last run. It records every run once its operator has run: holdfast upgrade");
  const earlier = failed.runs.filter((run) => !latest.runs.some((shown) => shown.token === run.token));
  return [
    runTable("Latest runs", latest.runs),
    earlier.length > 0 && runTable("Earlier failed runs", earlier),
    latest.cursor && runsShown(scope) < RUNS_SHOWN_MAX && showMore(scope, 10 * runsShown(scope), "runs"),
    dropped(latest),
    hint("A run appears within 20 seconds after its end, and is kept for up to two weeks. A skipped call is not a run."),
  ];
}

export const jobPanel = (scope, job, runs) =>
  panel("Job", facts([
    ["Last outcome", outcomeOf(job)],
    ["Last run", timeOf(job.started_s)],
    job.run_window_ms === null ? ["Last used window", timeOf(job.window_s)] : ["Time window", dateOf(job.run_window_ms)],
    [job.overdue ? "Overdue since" : "Overdue at", timeOf(job.overdue_s)],
  ]), runTables(scope, runs));
