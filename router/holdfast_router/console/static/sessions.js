// The Sessions page. A session is a single lease for many locks, and has a part in each group that it uses.

import { atTheLatest, change, reason, withoutWaiting } from "./actions.js";
import { admin, ask, orNote, query } from "./api.js";
import { ACTIONS, duration, elapsed, field, h, hint, note, number, own, panel, processText, table } from "./dom.js";
import { incomplete, nameOf } from "./locks.js";
import { cursorOf, pager, searchForm } from "./view.js";

const PAGE = 100;
/** The number of sessions that each page of a search covers. The groups cannot search by text. */
const SEARCHED = 1000;
const ENDED = "Ended, and no longer counted. It keeps its locks until its program stops or its lease expires.";

const textOf = ({ params }) => (params.id ?? params.text ?? "").trim();

/** Return the session id, or the start of one, that the page looks up. The Lock page shows the first eight digits. */
const idOf = (scope) => (/^[0-9a-f]{8,32}$/i.test(textOf(scope)) ? textOf(scope).toLowerCase() : "");

/** Return the cursor from which the list starts with the first session whose id starts like this. */
const justBefore = (id) => (/[^0]/.test(id) ? (BigInt(`0x${id.padEnd(32, "0")}`) - 1n).toString(16).padStart(32, "0") : "");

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

/** Load a page of the sessions that match the search. */
async function find(scope) {
  const list = (limit, cursor) => admin("session.list", { tenant: scope.asked, order: "id", limit, cursor });
  const [id, text] = [idOf(scope), textOf(scope).toLowerCase()];
  if (id) {
    const page = await list(PAGE, justBefore(id));
    const all = whole(page.sessions).filter((one) => one.session.startsWith(id));
    // Eight digits may also be a part of an owner or of a host's name.
    if (all.length || id.length === 32) return { ...page, all, cursor: "" };
  }
  const page = await list(text ? SEARCHED : PAGE, cursorOf(scope));
  const matches = (one) => [one.session, one.metadata, processText(one.process)?.textContent].join("\n").toLowerCase().includes(text);
  return { ...page, all: whole(page.sessions).filter(matches) };
}

export const sessions = {
  id: "sessions",
  title: "Sessions",
  every: 5000,
  // A session may hold locks with any prefix, so keys that are limited to a prefix cannot use this page.
  allowed: (me) => !me.prefix,
  async load(scope) {
    const found = await find(scope);
    const [only] = idOf(scope) && found.all.length === 1 ? found.all : [];
    return { ...found, held: only && (await orNote(ask("GET", query("session-locks", { tenant: scope.asked, id: only.session })))) };
  },
  search(scope) {
    const input = h("input", { type: "search", name: "text", value: textOf(scope), "aria-keyshortcuts": "/" });
    return searchForm(scope, [field("Id, owner or process", input), h("button", {}, "Search")], ({ text }) => scope.to("sessions", { text }));
  },
  view(scope, { all, cursor, incomplete_groups, held }) {
    const link = ({ session }, text) => (held ? text : h("a", { href: scope.to("sessions", { id: session }) }, text));
    const rows = all.map((one) => ({
      key: one.session,
      cells: [
        [one.metadata ? [own(one.metadata), " "] : "", h("small", {}, link(one, one.session)), one.leaving && h("span", { class: "below warn" }, " ", ENDED)],
        processText(one.process) ?? "–",
        one.held ? link(one, number(one.held)) : "0",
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
    return [
      textOf(scope) && h("p", {}, h("a", { href: scope.to("sessions") }, "Show all sessions")),
      incomplete(incomplete_groups),
      table("Sessions", columns, rows, emptyText(scope, cursor, incomplete_groups)),
      pager(scope, cursor),
      held && heldPanel(scope, all[0], held),
    ];
  },
};

function emptyText(scope, cursor, incomplete_groups) {
  const unlisted = "A session may not be listed before its first acquire.";
  if (incomplete_groups.length) return "No session was found in the groups that responded. The other groups may have some.";
  if (cursor) return "None of the sessions on this page matches. Select Next to search further.";
  if (cursorOf(scope)) return "There are no further sessions.";
  if (idOf(scope)) return `No session with this id holds or waits for a lock. ${unlisted}`;
  if (textOf(scope)) return `No session matches. ${unlisted}`;
  return `No session holds or waits for a lock. A session lets a program renew many locks with a single lease. ${unlisted}`;
}

function heldPanel(scope, session, held) {
  if (held.note) return panel("Locks held", note(held));
  const rows = held.locks.map(([name, token]) => ({ key: `${token} ${name}`, cells: [nameOf(scope, { name }), String(token)] }));
  const empty = held.missing_groups.length ? "None was found in the groups that responded." : "This session holds no lock.";
  return panel(
    "Locks held",
    incomplete(held.missing_groups),
    table("Locks held", [["Name", "wide"], ["Token", "figure"]], rows, empty),
    rows.length > 0 && session.held > rows.length && hint(`Showing ${number(rows.length)} of ${number(session.held)} locks.`),
    session.waiting > 0 && h("a", { href: scope.to("contention") }, "Locks with waiters"),
  );
}

function end(scope, session) {
  change(scope, {
    title: "End this session?",
    text: [
      h("p", {}, session.metadata && own(session.metadata), " ", h("small", {}, session.session), ` (tenant ${scope.tenant})`),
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
        : `The session was ended. Its locks pass on when the program stops, or else ${atTheLatest(session.ttl_ms)}. To free them now, end it ` +
          'again and select "Do not wait".',
    check: "Check whether this page shows the session as ended, or no longer lists it.",
  });
}
