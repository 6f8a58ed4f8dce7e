// The page for a single lock: its holders, queue, marks, history and admin actions.

import { atTheLatest, change, reason, refusal, withoutWaiting } from "./actions.js";
import { admin, cached, failureOf, orNote } from "./api.js";
import { audit, auditTable } from "./audit.js";
import { absolute, duration, elapsed, h, hint, number, own, panel, since, table } from "./dom.js";
import { dateOf, jobPanel, loadJob, loadRuns, runsShown } from "./job.js";
import { locks, origin, ownerOf } from "./locks.js";
import { loadRecords, lossTable, timeoutTable } from "./losses.js";
import { noHistory, rangeChoice, rangeOf } from "./range.js";
import { sortable } from "./sorting.js";
import { loadTraces, searchLimit, traceLinks } from "./traces.js";
import { loadTree, treePanels, waitingText } from "./tree.js";
import { rowsOf, showMore } from "./view.js";

const PAST_SHOWN = 10;
const PAST_SHOWN_MAX = 512;
const RECORDS_SHOWN = 5;
const RECORDS_EVERY_MS = 15_000;
const JOB_EVERY_MS = 5_000;
const AUDITED_SHOWN = 10;
const WHY = { free: "immediately", queued: "after waiting", stolen: "by stealing" };
const ENDINGS = { expired: "lease expired", forced: "broken", session_ended: "session ended" };
const MARKS = {
  gate: "the highest fencing token that has been accepted",
  window: "a time in the last window that the job has used, or 0 if it has used none",
  offer: "this name can be claimed by prefix",
};

/** Return a label for the reason why a hold ended. */
export const ending = (why) => h("span", { class: ["released", "cancelled"].includes(why) ? null : "warn" }, ENDINGS[why] ?? why);

const modeOf = (one, lock) => [
  one.mode === "permits" ? `${one.permits} of ${lock.capacity} permits` : one.mode,
  one.tree && ", tree",
  one.redis_type && `, Redis ${one.redis_type}`,
];

const sessionOf = (scope, { session }) =>
  session && (scope.me.prefix ? session.slice(0, 8) : h("a", { href: scope.to("sessions", { id: session }) }, session.slice(0, 8)));

const ORIGIN = [["Process, key and address", "aligned process"], ["Client"]];
const originCells = (one) => [origin(one) || "–", one.client ? String(one.client) : "–"];

function holders(scope, lock) {
  const rows = lock.holders.map((one) => ({
    key: String(one.token),
    cells: [
      ownerOf(one, { class: "own all" }) || "–", // Not clipped, because a job's URL ends with its number.
      ...originCells(one),
      String(one.token),
      [elapsed(one.held_ms), h("small", { class: "below" }, ` since ${absolute(scope.kept.readAt - one.held_ms)} or earlier`)],
      one.persistent ? "never" : duration(one.remaining_ms),
      modeOf(one, lock),
      [WHY[one.why] ?? one.why, one.leaving && `, being revoked (${one.leaving})`],
      sessionOf(scope, one),
    ],
  }));
  const columns = [
    ["Owner", "aligned"], ...ORIGIN, ["Token", "figure"], ["Held for"], ["Lease expires in", "figure"], ["Mode"], ["Acquired"], ["Session"],
  ];
  const revoked = lock.holders.filter((one) => one.leaving);
  const state = lock.closed_ms ? `Closed for ${duration(lock.closed_ms)} because a lease expired.` : "This lock is not held.";
  return [
    table("Holders", columns, rows, state),
    rows.length > 0 && hint("The times on this page omit any time for which the lock's group was down, because its clock then stops."),
    revoked.length > 0 && h("p", { class: "note warn" }, passesOn(lock, revoked)),
    lock.holder_count > rows.length && hint(`Showing the first ${rows.length} of ${number(lock.holder_count)} holders.`),
    lock.holders.some((one) => one.tree) && hint("A tree lock also conflicts with the tree locks above and below its name."),
  ];
}

function queue(scope, lock, waiters) {
  const rows = waiters.map((one, at) => ({
    key: String(at),
    cells: [
      own(`${at + 1}. ${one.metadata}`), ...originCells(one), elapsed(one.waited_ms), modeOf(one, lock), sessionOf(scope, one),
    ],
  }));
  const columns = [["Owner", "aligned"], ...ORIGIN, ["Waiting for", "figure"], ["Mode"], ["Session"]];
  return panel(
    "Queue",
    table("Queue", columns, rows, ""),
    lock.waiters > rows.length && hint(`Showing the first ${rows.length} of ${number(lock.waiters)} waiters.`),
  );
}

function marks(lock) {
  const rows = lock.marks.map((one) => ({
    key: one.kind,
    cells: [
      one.kind,
      one.kind === "window" && one.value > 0 ? dateOf(one.value) : String(one.value),
      one.remaining_ms ? duration(one.remaining_ms) : "no limit",
      MARKS[one.kind],
    ],
  }));
  const columns = [["Mark", "aligned"], ["Value", "figure"], ["Kept for", "figure"], ["Meaning"]];
  return panel("Marks", hint("A mark is a value that stays with this name, even while the lock is free."), table("Marks", columns, rows, ""));
}

function checkpoint({ data, data_base64, token, restored }) {
  const cells = [
    [own(data_base64 || data, { class: "own all" }), data_base64 && h("small", { class: "below" }, " in base64, because it is not UTF-8")],
    String(token),
    restored ? h("span", { class: "warn" }, "yes, so later saves may have been lost") : "no",
  ];
  const columns = [["Data", "aligned"], ["Saved by token", "figure"], ["Restored from a backup"]];
  return panel("Checkpoint", hint("A holder has saved this for the next one."), table("Checkpoint", columns, [{ key: "checkpoint", cells }], ""));
}

function endedHolds(scope, past) {
  const limit = rowsOf(scope, PAST_SHOWN, PAST_SHOWN_MAX);
  const rows = past.map((one) => ({
    key: String(one.token),
    values: { ...one, ended_ms: -one.ago_ms },
    cells: [
      one.metadata ? own(one.metadata) : "–",
      ...originCells(one),
      String(one.token),
      since(scope.kept.readAt - one.ago_ms),
      elapsed(one.waited_ms),
      elapsed(one.held_ms),
      [one.mode, one.delegated && ", by an agent"],
      [ending(one.reason), one.text && [": ", own(one.text, { class: "own all" })]],
    ],
  }));
  const columns = [
    ["Owner", "aligned"], ...ORIGIN, ["Token", "figure"], ["Ended", "figure", "ended_ms"], ["Waited", "figure", "waited_ms"],
    ["Held", "figure", "held_ms"], ["Mode"], ["Reason"],
  ];
  const shown = { order: { by: "ended_ms", descending: true }, limit };
  return [
    sortable(scope, "History", columns, rows, "No holder of this lock is among the tenant's latest holds.", shown),
    past.length >= limit && limit < PAST_SHOWN_MAX && showMore(scope, PAST_SHOWN_MAX),
    hint(`This list looks back over at most the tenant's last ${number(PAST_SHOWN_MAX)} holds of each kind (short, medium, long and lost) in this ` +
      "lock's group, whatever their names. For a busy tenant that is only seconds. The lists below reach back two weeks."),
  ];
}

function loadIncidents(scope, name) {
  const range = rangeOf(scope, "24h");
  const records = ["losses", "timeouts"].map((kind) => loadRecords(scope, kind, range, { name, limit: RECORDS_SHOWN }));
  return Promise.all([...records, orNote(loadTraces(scope, range, { lock: name, order: "longest" }))]);
}

/** Return the lock's losses, timeouts and slowest traces, which outlast the few holds that its group keeps. */
function incidents(scope, parts) {
  const [[lost, timeouts, { traces, more }], range] = [parts, rangeOf(scope, "24h")];
  const failure = failureOf(parts);
  if (failure) return noHistory(failure.message);
  const older = (found) => found.cursor && h("a", { href: scope.to("losses", { prefix: scope.params.name, ...range.params }) }, "Older ones →");
  return [
    rangeChoice(scope, range),
    h("h3", {}, `Slowest traces ${range.within}`),
    traceLinks(scope, traces.slice(0, RECORDS_SHOWN)),
    more && searchLimit(),
    h("h3", {}, `Timed-out waits ${range.within}`),
    timeoutTable(scope, timeouts, range),
    older(timeouts),
    h("h3", {}, `Losses ${range.within}`),
    lossTable(scope, lost, range),
    older(lost),
  ];
}

export const lock = {
  id: "lock",
  title: "Lock",
  hidden: true,
  within: locks,
  heading: (scope) => own(scope.params.name ?? ""),
  every: locks.every,
  async load(scope) {
    const { name = "" } = scope.params;
    const tenant = scope.asked;
    // Sorting needs all holds.
    const limit = scope.params.sort ? PAST_SHOWN_MAX : rowsOf(scope, PAST_SHOWN, PAST_SHOWN_MAX);
    const [found, recorded] = await Promise.all([
      admin("lock.history", { tenant, name, limit }),
      cached(scope.kept, "incidents", RECORDS_EVERY_MS, () => loadIncidents(scope, name)),
    ]);
    scope.kept.readAt = Date.now();
    if (audit.allowed(scope.me)) {
      const asked = { tenant, action: "lock", target: name, limit: AUDITED_SHOWN };
      scope.kept.audited ??= (await orNote(admin("audit.list", asked))).records;
    }
    const job = await cached(scope.kept, "job", JOB_EVERY_MS, () => loadJob(scope, found.lock));
    const runs = job && (await cached(scope.kept, `runs ${runsShown(scope)}`, JOB_EVERY_MS, () => loadRuns(scope, name)));
    return { ...found, recorded, job, runs, tree: await loadTree(scope, found) };
  },
  view(scope, found) {
    const { lock, waiters, past } = found;
    const { audited = [] } = scope.kept;
    const action = (text, work) =>
      scope.me.role === "admin" &&
      h("button", { type: "button", class: "danger", "data-key": text, onclick: () => work(scope, lock) }, text);
    return [
      h(
        "div",
        { class: "toolbar" },
        h("p", { class: "lead" }, waitingText(lock, found.tree)),
        h("a", { href: scope.to("traces", { lock: lock.name, ...rangeOf(scope, "24h").params }) }, "Traces of this lock"),
        lock.holder_count > 0 && action("Break lock …", breakLock),
        lock.marks.length > 0 && action("Remove marks …", unmark),
        lock.checkpoint && lock.holder_count === 0 && action("Delete checkpoint …", deleteCheckpoint),
      ),
      holders(scope, lock),
      treePanels(scope, found),
      waiters.length > 0 && queue(scope, lock, waiters),
      found.job && jobPanel(scope, found.job, found.runs),
      lock.marks.length > 0 && marks(lock),
      lock.checkpoint && checkpoint(lock.checkpoint),
      panel("History", endedHolds(scope, past), incidents(scope, found.recorded)),
      audited.length > 0 && panel("Admin actions", auditTable(audited)),
    ];
  },
};

/** Return when the holds of these `holders` end, which can no longer renew the lock. */
const passesOn = (lock, holders) =>
  (holders.length < lock.holder_count
    ? "A revoked hold ends when its holder stops, or else "
    : `The lock passes on when ${holders.length > 1 ? "its holders stop" : "its holder stops"}, or else `) +
  `${atTheLatest(Math.max(...holders.map((one) => one.remaining_ms)))}. To free it now, break it and select "Do not wait".`;

const named = (scope, name) => h("p", {}, h("strong", {}, own(name, { class: "own all" })), ` (tenant ${scope.tenant})`);
const reread = (scope, { name }) => admin("lock.show", { tenant: scope.asked, name });
const kindsOf = (lock) => lock.marks.map((one) => one.kind).sort().join(", ");

function unmark(scope, lock) {
  change(scope, {
    title: "Remove the marks of this name?",
    text: [
      named(scope, lock.name),
      h("p", {}, `Its marks: ${kindsOf(lock)}.`),
      h("p", {}, "Without a gate, stale fencing tokens are accepted again. Without a window, a job may run twice. Without an " +
        "offer, the name cannot be claimed by prefix.", lock.checkpoint && " The checkpoint stays."),
    ],
    fields: [reason()],
    action: "Remove marks",
    danger: true,
    async request(given) {
      if (kindsOf(await reread(scope, lock)) !== kindsOf(lock)) throw refusal("The marks have changed. Cancel, and check them again.");
      return ["lock.unmark", { tenant: scope.asked, name: lock.name, reason: given.reason }];
    },
    done: () => "The marks were removed",
    check: "Check whether this page still lists the marks.",
  });
}

function deleteCheckpoint(scope, lock) {
  change(scope, {
    title: "Delete the checkpoint of this name?",
    text: [named(scope, lock.name), h("p", {}, "The next holder finds no checkpoint, and may repeat all earlier work. Other marks stay.")],
    fields: [reason()],
    action: "Delete checkpoint",
    danger: true,
    async request(given) {
      const hasChanged = JSON.stringify((await reread(scope, lock)).checkpoint) !== JSON.stringify(lock.checkpoint);
      if (hasChanged) throw refusal("The checkpoint has changed. Cancel, and check it again.");
      return ["lock.unmark", { tenant: scope.asked, name: lock.name, reason: given.reason, checkpoint: true }];
    },
    done: () => "The checkpoint was deleted",
    check: "Check whether this page still shows the checkpoint.",
  });
}

export function forgetJob(scope, { name }) {
  change(scope, reread(scope, { name }).then((lock) => {
    const others = kindsOf({ marks: lock.marks.filter((one) => one.kind !== "window") });
    return {
      title: "Forget this job?",
      text: [
        named(scope, name),
        h("p", {}, "The job is no longer listed or reported as overdue. If it is started again, it runs at once."),
        others && h("p", { class: "problem" }, `This also removes the other marks of its name: ${others}.`),
      ],
      fields: [reason()],
      action: "Forget job",
      danger: true,
      async request(given) {
        const present = await reread(scope, lock);
        const job = await loadJob(scope, present);
        const hasChanged = kindsOf(present) !== kindsOf(lock) || !job?.overdue || job.running;
        if (hasChanged) throw refusal("The job has run or changed meanwhile. Cancel, and check it again.");
        return ["lock.unmark", { tenant: scope.asked, name, reason: given.reason }];
      },
      done: () => "The job was forgotten",
      check: "Check whether the job is still listed.",
    };
  }));
}

function breakLock(scope, lock) {
  const choice = (tokens, ...text) =>
    h("label", { class: "check" }, h("input", { type: "radio", name: "tokens", value: tokens, required: true, checked: lock.holder_count === 1 }), h("span", {}, text));
  const holder = (one) =>
    choice(one.token, ownerOf(one, { class: "own all" }), ` (token ${one.token}, `, modeOf(one, lock), `, held for ${elapsed(one.held_ms)})`,
      h("span", { class: "below hint" }, origin(one)));
  const listed = lock.holders.map((one) => one.token);
  const unlisted = lock.holder_count - listed.length;
  let present;
  let chosen;
  change(scope, {
    title: "Break this lock?",
    text: named(scope, lock.name),
    fields: [
      h("div", { class: "targets", role: "radiogroup", "aria-label": "Holder that loses the lock" },
        lock.holders.map(holder), listed.length > 1 && choice(listed.join(), `All ${listed.length} of these holders`)),
      unlisted > 0 && h("p", { class: "note warn" }, `The other ${number(unlisted)} holders keep the lock.`),
      h("p", {}, "A selected holder is notified that it must stop. Its hold ends when it has stopped or its lease has expired. " +
        "All other holders keep the lock, including any that have acquired it meanwhile."),
      lock.holders[0]?.redis_type && h("p", {}, "A Redis client cannot be notified. Its key can no longer be extended, and " +
        "stays until it expires or is deleted. A key without a TTL can be broken only without waiting."),
      reason("the holder"),
      withoutWaiting("the holder"),
    ],
    action: "Break lock",
    danger: true,
    async request(given) {
      const [token, now] = [given.tokens.split(",").map(Number), "now" in given];
      present = await reread(scope, lock);
      chosen = present.holders.filter((one) => token.includes(one.token));
      if (!now && chosen.some((one) => one.persistent)) throw refusal('A Redis key without a TTL never expires. Delete it, or select "Do not wait".');
      // The tokens keep the request from hitting a successor. The router refuses it if all their holders have gone.
      return ["lock.break", { tenant: scope.asked, name: lock.name, token, reason: given.reason, now }];
    },
    done(given) {
      const from = given.tokens.includes(",") ? "the listed holders that still had it" : `the holder with token ${given.tokens}`;
      const result = chosen.length < present.holder_count ? `The lock was taken from ${from}, and the others keep it` : "The lock was broken";
      return "now" in given || !chosen.length ? result : `${result}. ${passesOn(present, chosen)}`;
    },
    check: "Check whether this page shows the holders as being revoked, or as gone.",
  });
}
