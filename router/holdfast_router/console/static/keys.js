// The page that lists a tenant's API keys.

import { act, askFor, showSecret } from "./actions.js";
import { admin, orNote } from "./api.js";
import { audit } from "./audit.js";
import { ACTIONS, absolute, field, h, hint, note, number, options, own, panel, since, table } from "./dom.js";
import { sortable } from "./sorting.js";

const ROLES = [
  ["read", "read: view locks and sessions"],
  ["locks", "locks: also acquire locks"],
  ["admin", "admin: also break locks, manage keys"],
];

const USE = [
  ["Last used", "short", "last_used_ms"], ["From"], ["Reads", "figure", "reads"], ["Writes", "figure", "writes"],
  ["Admin", "figure", "administration"], ["Refused", "figure", "refused"],
];

/** Return the cells for the `USE` columns. Only administrators can see the usage of other keys. */
function useOf(used) {
  if (!used) return USE.map(() => "");
  const [last, ...others] = used.addresses;
  const earlier = others.map((one) => h("li", {}, one.address, " ", h("small", {}, since(one.last_used_ms))));
  return [
    used.last_used_ms ? since(used.last_used_ms) : "never",
    others.length ? h("details", {}, h("summary", {}, `${last.address} and ${others.length} more`), h("ul", {}, earlier)) : last?.address,
    ...[used.reads, used.writes, used.administration].map(number),
    h("span", { class: used.refused ? "bad" : null }, number(used.refused)),
  ];
}

const idOf = (scope, key) =>
  audit.allowed(scope.me) ? h("a", { href: scope.to("audit", { key }), title: "Show this key's actions in the audit log" }, key) : key;

export const keys = {
  id: "keys",
  title: "API keys",
  about: "both",
  every: 10_000,
  load: ({ asked: tenant }) => Promise.all([admin("tenant.show", { tenant }), orNote(admin("key.usage", { tenant }))]),
  view(scope, [tenant, usage]) {
    const used = new Map(usage.keys?.map((one) => [one.key, one]));
    const isAdmin = scope.me.role === "admin";
    const rows = tenant.keys.map((key) => ({
      key: key.id,
      values: { ...key, ...used.get(key.id) },
      cells: [
        [key.name ? own(key.name) : "–", key.id === scope.me.key && h("small", {}, " (your current key)")],
        idOf(scope, key.id),
        key.role,
        key.prefix ? own(key.prefix) : "all names",
        since(key.created_ms),
        ...(usage.keys ? useOf(used.get(key.id)) : []),
        isAdmin &&
          h(
            "button",
            { type: "button", class: "danger", "aria-label": `Revoke key ${key.name || key.id}`, onclick: () => revoke(scope, key) },
            "Revoke …",
          ),
      ],
    }));
    const columns = [
      ["Name", null, "name"], ["Id"], ["Role", null, "role"], ["Prefix", null, "prefix"], ["Created", "short", "created_ms"],
      ...(usage.keys ? USE : []), ACTIONS,
    ];
    const revoked = [...used.values()]
      .filter((one) => one.revoked)
      .map((one) => ({ key: one.key, cells: [idOf(scope, one.key), ...useOf(one)] }));
    return [
      isAdmin && h("button", { type: "button", class: "primary", onclick: () => create(scope) }, "Create key …"),
      sortable(scope, "API keys", columns, rows, "This tenant has no API keys. It needs a key to use the service.", {
        order: { by: "created_ms" },
      }),
      note(usage) || (!isAdmin && hint("Only administrators can see the usage of other keys.")),
      revoked.length > 0 && panel("Revoked keys", table("Revoked keys", [["Id"], ...USE], revoked, "")),
    ];
  },
};

async function create(scope) {
  const given = await askFor({
    title: "Create an API key",
    fields: [
      field("Name", h("input", { name: "name", maxlength: 100, required: true })),
      field("Role", h("select", { name: "role" }, options("locks", ROLES))),
      field("Lock name prefix (leave empty to allow all names)", h("input", { name: "prefix" })),
    ],
    action: "Create key",
  });
  if (!given) return;
  const made = await act(scope, "The key was created", () => admin("key.create", { tenant: scope.asked, ...given }));
  if (made) await showSecret(made.api_key);
}

async function revoke(scope, key) {
  const isOwn = key.id === scope.me.key;
  const given = await askFor({
    title: "Revoke this key?",
    text: [
      h("p", {}, own(key.name), ` ${key.id}, created ${absolute(key.created_ms)}`),
      h("p", {}, "Programs that use this key are disconnected immediately, and lose their locks when the leases expire."),
      isOwn && h("p", { class: "problem" }, "You are signed in with this key: you will be signed out."),
    ],
    action: "Revoke key",
    danger: true,
  });
  if (given) await act(scope, "The key was revoked", () => admin("key.revoke", { key: key.id }));
}
