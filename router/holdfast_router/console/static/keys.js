// The page that lists a tenant's API keys.

import { atTheLatest, change, refusal } from "./actions.js";
import { admin, orNote } from "./api.js";
import { audit } from "./audit.js";
import { ACTIONS, absolute, duration, field, h, hint, note, number, options, own, panel, since, table } from "./dom.js";
import { sortable } from "./sorting.js";

const ROLES = [
  ["read", "read: view locks and sessions"],
  ["locks", "locks: also acquire locks"],
  ["admin", "admin: also break locks, manage keys"],
];
const OPERATOR_ROLES = [
  ["read", "read: view all tenants and the cluster"],
  ["tenants", "tenants: only manage tenants and their keys"],
  ["admin", "admin: manage all tenants and the cluster"],
];

const HOUR_MS = 3_600_000;
const DAY_MS = 24 * HOUR_MS;
const WARNING_DAYS = 14;
const LIFETIMES = [1, 7, 30, 90, 365].map((days) => [String(days * DAY_MS), `after ${days} ${days === 1 ? "day" : "days"}`]);
const OVERLAPS = [[0, "at once, for a leaked key"], [HOUR_MS, "after 1 hour"], [DAY_MS, "after 1 day"], [7 * DAY_MS, "after 7 days"]]
  .map(([ms, text]) => [String(ms), text]);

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

const remainingMs = (key) => (key.expires_ms ?? Infinity) - Date.now();
const needsRotation = (key) => !key.replaced && remainingMs(key) > 0 && remainingMs(key) < WARNING_DAYS * DAY_MS;

function expiryOf(key) {
  if (!key.expires_ms) return "never";
  const hasExpired = remainingMs(key) <= 0;
  const kind = hasExpired ? "bad" : needsRotation(key) ? "warn" : null;
  return h("span", { class: kind, title: absolute(key.expires_ms) }, hasExpired ? "expired" : `in ${duration(remainingMs(key))}`);
}

/** Return a warning if some of the tenant's keys expire soon and have not been replaced. */
export function expiryWarning(scope, tenant) {
  const count = tenant.keys.filter(needsRotation).length;
  if (!count) return null;
  const text = `${count === 1 ? "1 API key expires" : `${count} API keys expire`} within ${WARNING_DAYS} days.`;
  return h(
    "p",
    { class: "note warn", "data-key": "expiry" },
    h("strong", {}, h("a", { href: scope.to("keys") }, text)),
    " Programs that use an expired key are disconnected and lose their locks.",
  );
}

const keyButton = (verb, key, onclick, kind = null) =>
  h("button", { type: "button", class: kind, "aria-label": `${verb} key ${key.name || key.id}`, onclick }, `${verb} …`);

/** Return a list without a preselected entry. The browser submits its form only after the user has chosen one. */
const requiredChoice = (label, name, all) => field(label, h("select", { name, required: true }, options("", [["", "choose …"], ...all])));

const lifetimeField = (label, unset, all = LIFETIMES) => field(label, h("select", { name: "lifetime" }, options("", [["", unset], ...all])));
const lifetimeOf = (given) => (given.lifetime ? Number(given.lifetime) : undefined);

const idOf = (scope, key) =>
  audit.allowed(scope.me) ? h("a", { href: scope.to("audit", { key }), title: "Show this key's actions in the audit log" }, key) : key;

/** Look up the name of each revoked key once. Only the audit log still has it. */
async function loadNames({ me, kept }, tenant, revoked) {
  kept.names ??= new Map();
  for (const { key } of revoked.filter((one) => audit.allowed(me) && !kept.names.has(one.key))) {
    const { records } = await orNote(admin("audit.list", { tenant: tenant.id, action: "key", target: key }));
    if (records) kept.names.set(key, records.flatMap((one) => [one.before, one.after]).find((one) => one.id === key)?.name);
  }
}

export const keys = {
  id: "keys",
  title: "API keys",
  about: "both",
  every: 10_000,
  async load(scope) {
    const [tenant, usage] = await Promise.all([admin("tenant.show", { tenant: scope.asked }), orNote(admin("key.usage", { tenant: scope.asked }))]);
    await loadNames(scope, tenant, usage.keys?.filter((one) => one.revoked) ?? []);
    return [tenant, usage];
  },
  view(scope, [tenant, usage]) {
    const used = new Map(usage.keys?.map((one) => [one.key, one]));
    const isAdmin = scope.me.role === "admin" || (scope.me.role === "tenants" && tenant.id !== "operator");
    const rows = tenant.keys.map((key) => ({
      key: key.id,
      values: { ...key, ...used.get(key.id), expires_ms: key.expires_ms ?? Number.MAX_SAFE_INTEGER },
      cells: [
        [
          key.name ? own(key.name) : "–",
          key.id === scope.me.key && h("small", {}, " (your current key)"),
          key.replaced && h("small", {}, " (replaced)"),
        ],
        idOf(scope, key.id),
        key.role,
        key.prefix ? own(key.prefix) : "all names",
        since(key.created_ms),
        expiryOf(key),
        ...(usage.keys ? useOf(used.get(key.id)) : []),
        isAdmin && key.prefix.startsWith(scope.me.prefix) && h(
          "div",
          { class: "row-actions" },
          !key.replaced && keyButton("Rotate", key, () => rotate(scope, tenant, key)),
          keyButton("Revoke", key, () => revoke(scope, tenant, key), "danger"),
        ),
      ],
    }));
    const columns = [
      ["Name", null, "name"], ["Id"], ["Role", null, "role"], ["Prefix", null, "prefix"], ["Created", "short", "created_ms"],
      ["Expires", "short", "expires_ms"], ...(usage.keys ? USE : []), ACTIONS,
    ];
    const revoked = [...used.values()]
      .filter((one) => one.revoked)
      .map((one) => ({ key: one.key, cells: [own(scope.kept.names.get(one.key) || "–"), idOf(scope, one.key), ...useOf(one)] }));
    return [
      expiryWarning(scope, tenant),
      isAdmin && h("button", { type: "button", class: "primary", onclick: () => create(scope, tenant) }, "Create key …"),
      sortable(scope, "API keys", columns, rows, "This tenant has no API keys. It needs a key to use the service.", {
        order: { by: "created_ms" },
      }),
      note(usage) || (!isAdmin && hint("Only administrators can see the usage of other keys.")),
      revoked.length > 0 && panel("Revoked keys", table("Revoked keys", [["Name"], ["Id"], ...USE], revoked, "")),
    ];
  },
};

const warning = (text) => h("p", { class: "problem" }, text);
const described = (tenant, key) => h("p", {}, own(key.name), ` ${key.id} (tenant ${tenant.id}), created ${absolute(key.created_ms)}`);

function create(scope, tenant) {
  const isOperator = tenant.id === "operator";
  const prefix = { name: "prefix", value: scope.me.prefix, pattern: "\\S(.*\\S)?", title: "The prefix must not start or end with a space." };
  change(scope, {
    title: `Create an API key for ${tenant.id}`,
    text: isOperator &&
      h("p", { class: "note warn" }, "This key can read all tenants. To create a key for one tenant, open that tenant first."),
    fields: [
      field("Name", h("input", { name: "name", maxlength: 100, required: true })),
      isOperator && requiredChoice("Tenant", "tenant", [[tenant.id, "operator: all tenants"]]),
      field("Role", h("select", { name: "role" }, isOperator ? options("read", OPERATOR_ROLES) : options("locks", ROLES))),
      field(`Lock name prefix (${scope.me.prefix ? "must start with that of your key" : "leave empty to allow all names"})`, h("input", prefix)),
      lifetimeField("Expires", "never"),
    ],
    action: "Create key",
    request: (given) =>
      ["key.create", { tenant: tenant.id, name: given.name, role: given.role, prefix: given.prefix, expires_in_ms: lifetimeOf(given) }],
    done: () => "The key was created",
    check: "Confirm again with the same values to get the secret. If that fails and the key is listed, rotate it.",
  });
}

/** Return the lifetimes that a rotation can give. A key cannot create a key of its own tenant that outlives it. */
function successorField(scope, tenant, key) {
  const label = "The new key expires";
  const same = key.expires_ms ? "after the same lifetime as the old key" : "never";
  const caller = tenant.keys.find((one) => one.id === scope.me.key);
  if (!caller?.expires_ms) return lifetimeField(label, same);
  // A replaced key shows the end of its overlap, and the limit is its original end.
  if (caller.replaced) return lifetimeField(label, "as late as the old key's lifetime and your own key allow");
  const fits = (ms) => ms <= remainingMs(caller);
  const unset = fits((key.expires_ms ?? Infinity) - key.created_ms) ? same : `with your own key, at ${absolute(caller.expires_ms)}`;
  return [
    lifetimeField(label, unset, LIFETIMES.filter(([ms]) => fits(Number(ms)))),
    hint("The new key cannot outlive your own. Only an admin key that expires later or never, of this tenant or of the operator, can extend it."),
  ];
}

function rotationResult(old, overlapMs, { expires_ms }) {
  const leftMs = Math.min(overlapMs, remainingMs(old));
  return `The key was rotated. The old key ${leftMs > 0 ? `ends ${atTheLatest(leftMs)}` : "has ended"}. ` +
    `The new key ${expires_ms ? `expires at ${absolute(expires_ms)}` : "never expires"}.`;
}

function rotate(scope, tenant, key) {
  change(scope, {
    title: "Rotate this key?",
    text: [
      described(tenant, key),
      h("p", {}, "The new key gets the same name, role and prefix. Give it to your programs before the old key ends."),
      h("p", {}, "Programs that still use the old key then lose their locks."),
      key.id === scope.me.key &&
        warning("You are signed in with this key: you will be signed out when it ends. If it ends at once and the new secret " +
          "is lost, you need another admin key to get back in."),
    ],
    fields: [
      requiredChoice("The old key ends, at the latest", "overlap", OVERLAPS),
      successorField(scope, tenant, key),
    ],
    action: "Rotate key",
    request: (given) => ["key.rotate", { key: key.id, overlap_ms: Number(given.overlap), expires_in_ms: lifetimeOf(given) }],
    done: ({ overlap }, made) => rotationResult(key, Number(overlap), made.key),
    check: key.id === scope.me.key
      ? "If your key has ended, the new secret is lost: sign in with another admin key, or ask the operator, to rotate the new key " +
        "of this name. If you are still signed in, confirm again with the same values."
      : "The old key may have ended. Confirm again with the same values to get the new secret. If that fails and a new key " +
        "of this name is listed, rotate that one.",
  });
}

function revoke(scope, tenant, key) {
  const managesAll = (one) => one.role === "admin" && !one.prefix && remainingMs(one) > 0;
  const isLast = (keys) => managesAll(key) && !keys.some((one) => one.id !== key.id && managesAll(one));
  const isOperator = tenant.id === "operator";
  const lastOfOperator = "This is the operator's last admin key, without which the cluster cannot be managed. Create another first.";
  change(scope, {
    title: "Revoke this key?",
    text: [
      described(tenant, key),
      h("p", {}, "Programs that use this key are disconnected immediately, and lose their locks when the leases expire."),
      key.id === scope.me.key && warning("You are signed in with this key: you will be signed out."),
      isLast(tenant.keys) &&
        warning(isOperator ? lastOfOperator : "This is the tenant's last admin key for all names. Only the operator can create another."),
    ],
    action: "Revoke key",
    danger: true,
    async request() {
      const isNowLast = isLast((await admin("tenant.show", { tenant: tenant.id })).keys);
      if (isNowLast && isOperator) throw refusal(lastOfOperator);
      if (isNowLast && !isLast(tenant.keys)) throw refusal("This has become the tenant's last admin key. To revoke it anyway, open this dialog again.");
      return ["key.revoke", { key: key.id }];
    },
    done: () => "The key was revoked. Locks that were acquired with it pass on when their leases expire.",
    check: "Check whether the key is still listed.",
  });
}
