// The Sessions page. A session is a single lease for many locks, and has a part in each group that it uses.

import { act, askFor, reason } from "./actions.js";
import { admin } from "./api.js";
import { ACTIONS, duration, h, number, own, table } from "./dom.js";

const PAGE = 500;
const SHOWN = 200;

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
    const parts = [];
    let cursor = "";
    scope.kept.shown ??= SHOWN;
    do {
      const page = await admin("session.list", { tenant: scope.asked, limit: PAGE, cursor });
      parts.push(...page.sessions);
      cursor = page.cursor;
    } while (cursor && parts.length < 10 * scope.kept.shown);
    const all = whole(parts).filter((one) => !scope.params.id || one.session === scope.params.id);
    return { all: all.sort((one, other) => other.held - one.held), isWhole: !cursor };
  },
  view(scope, { all, isWhole }) {
    const more = () => {
      scope.kept.shown += SHOWN;
      scope.reload();
    };
    const rows = all.slice(0, scope.kept.shown).map((one) => ({
      key: one.session,
      cells: [
        [one.metadata ? [own(one.metadata), " "] : "", h("small", {}, one.session)],
        number(one.held),
        number(one.waiting),
        duration(one.ttl_ms),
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
      ["Session", "wide"], ["Holds", "figure"], ["Waiting", "figure"], ["TTL", "figure"], ["Expires in", "figure"], ACTIONS,
    ];
    const empty = scope.params.id
      ? "This session has ended."
      : "There are no sessions. A session lets a program renew many locks with a single lease.";
    return [
      scope.params.id && h("p", {}, h("a", { href: scope.to("sessions") }, "Show all sessions")),
      table("Sessions", columns, rows, empty),
      (!isWhole || all.length > rows.length) && h("button", { type: "button", onclick: more }, "Show more"),
    ];
  },
};

async function end(scope, session) {
  const given = await askFor({
    title: "End this session?",
    text: [
      h("p", {}, session.metadata && own(session.metadata), " ", h("small", {}, session.session)),
      h("p", {}, `The program is notified that it must stop, and loses the session's locks (${number(session.held)} held).`),
    ],
    fields: [reason("the program")],
    action: "End session",
    danger: true,
  });
  if (!given) return;
  const asked = { tenant: scope.asked, session: session.session, reason: given.reason };
  await act(scope, "The session was ended", () => admin("session.end", asked));
}
