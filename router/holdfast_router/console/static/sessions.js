// The Sessions page. A session is a single lease for many locks, and has a part in each group that it uses.

import { atTheLatest, change, reason, withoutWaiting } from "./actions.js";
import { admin } from "./api.js";
import { ACTIONS, duration, elapsed, h, number, own, processText, table } from "./dom.js";
import { incomplete } from "./locks.js";
import { cursorOf, pager } from "./view.js";

const PAGE = 100;
const ENDED = "Ended, and no longer counted. It keeps its locks until its program stops or its lease expires.";

/** Return the cursor from which the list starts with this session id. */
const justBefore = (id) => (/^[0-9a-f]{32}$/.test(id) && /[^0]/.test(id) ? (BigInt(`0x${id}`) - 1n).toString(16).padStart(32, "0") : "");

/** Merge the parts of each session into one row. */
function whole(parts) {
  const found = new Map();
  for (const part of parts) {
    const known = found.get(part.session);
    if (known) {
      known.held += part.held;
      known.waiting += part.waiting;
      known.remaining_ms = Math.min(known.remaining_ms, part.remaining_ms);
      known.metadata ||= part.metadata;
      known.process ??= part.process;
      known.leaving &&= part.leaving;
    } else {
      found.set(part.session, { ...part });
    }
  }
  return [...found.values()];
}

export const sessions = {
  id: "sessions",
  title: "Sessions",
  every: 5000,
  // A session may hold locks with any prefix, so keys that are limited to a prefix cannot use this page.
  allowed: (me) => !me.prefix,
  async load(scope) {
    const { id } = scope.params;
    const asked = id ? { limit: 1, cursor: justBefore(id) } : { limit: PAGE, cursor: cursorOf(scope) };
    const page = await admin("session.list", { tenant: scope.asked, order: "id", ...asked });
    return { ...page, all: whole(page.sessions).filter((one) => !id || one.session === id) };
  },
  view(scope, { all, cursor, incomplete_groups }) {
    const rows = all.map((one) => ({
      key: one.session,
      cells: [
        [one.metadata ? [own(one.metadata), " "] : "", h("small", {}, one.session), one.leaving && h("span", { class: "below warn" }, " ", ENDED)],
        processText(one.process) ?? "–",
        number(one.held),
        number(one.waiting),
        elapsed(one.ttl_ms),
        duration(one.remaining_ms),
        scope.me.role === "admin" &&
          h(
            "button",
            { type: "button", class: "danger", "aria-label": `End session ${one.session}`, onclick: () => end(scope, one) },
            "End …",
          ),
      ],
    }));
    const columns = [
      ["Session", "wide"], ["Process"], ["Holds", "figure"], ["Waiting", "figure"], ["TTL", "figure"], ["Expires in", "figure"], ACTIONS,
    ];
    const empty = scope.params.id
      ? "This session has ended."
      : "There are no sessions. A session lets a program renew many locks with a single lease.";
    return [
      scope.params.id && h("p", {}, h("a", { href: scope.to("sessions") }, "Show all sessions")),
      incomplete(incomplete_groups),
      table("Sessions", columns, rows, cursorOf(scope) ? "There are no further sessions." : empty),
      !scope.params.id && pager(scope, cursor),
    ];
  },
};

function end(scope, session) {
  change(scope, {
    title: "End this session?",
    text: [
      h("p", {}, session.metadata && own(session.metadata), " ", h("small", {}, session.session), ` of ${scope.tenant}`),
      h("p", {}, `The program is notified that it must stop, and loses the session's locks (${number(session.held)} held).`),
    ],
    fields: [reason("the program"), withoutWaiting("the program")],
    action: "End session",
    danger: true,
    request: (given) => ["session.end", { tenant: scope.asked, session: session.session, reason: given.reason, now: "now" in given || undefined }],
    // The program may have renewed the lease while the dialog was open, so only the TTL is a limit.
    done: (given) =>
      "now" in given
        ? "The session was ended"
        : `The session was ended. Its locks pass on when the program stops, ${atTheLatest(session.ttl_ms)}. To free them now, end it ` +
          'again and select "Do not wait".',
    check: "Check whether this page shows the session as ended, or no longer lists it.",
  });
}
