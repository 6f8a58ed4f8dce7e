// The operator's dialogs for creating, suspending and resuming a tenant, and for changing its quotas.

import { change, reason, refusal } from "./actions.js";
import { admin, ask } from "./api.js";
import { field, h, hint, options } from "./dom.js";

/** The description of each quota. */
export const QUOTAS = {
  rate: "Operations per second",
  held: "Locks held",
  waiters: "Waiting acquires",
  sessions: "Sessions",
  burst: "Operations in a burst",
  in_flight: "Operations in flight",
  waiters_per_lock: "Waiting acquires per lock",
  ttl_ms: "Longest TTL, ms",
  metadata_bytes: "Metadata, bytes",
};

const amountField = (label, name, value, min = 0) =>
  field(label, h("input", { type: "number", name, value, min, max: Number.MAX_SAFE_INTEGER, step: 1, placeholder: name === "burst" ? "twice the rate" : "as in the plan" }));

const LABELS = { ...QUOTAS, weight: "Weight" };

/** Return the values of the fields for a tenant or a plan. A default burst stays empty, so that it follows the rate. */
const valuesOf = ({ quotas, weight }) => ({ ...quotas, weight, burst: quotas.burst === 2 * quotas.rate ? "" : quotas.burst });

const amountFields = (values = {}) =>
  h("div", { class: "pairs" }, Object.entries(LABELS).map(([name, label]) => amountField(label, name, values[name], Number(name === "weight"))));

const planField = (plans, chosen, onchange) =>
  field("Plan", h("select", { name: "plan", onchange }, options(chosen, plans.map((plan) => [plan, plan]))));

function poolField(pools) {
  const choices = pools.map(({ name, ready }) => [name, ready ? name : `${name} (not ready)`]);
  const chosen = pools.find((pool) => pool.for_new_tenants).name;
  return field("Pool (cannot be changed later)", h("select", { name: "pool" }, options(chosen, choices)));
}

/** Return the weight and quotas that the user has entered. */
function amountsOf(given) {
  const entered = Object.keys(QUOTAS).filter((name) => given[name] !== "");
  const quotas = Object.fromEntries(entered.map((name) => [name, Number(given[name])]));
  return { quotas, weight: given.weight === "" ? null : Number(given.weight) };
}

export const createTenant = (scope) => change(scope, ask("GET", "plans").then(creationForm));

const creationForm = (found) => ({
  title: "Create a tenant",
  fields: [
    field("Id (lowercase letters, digits and hyphens)", h("input", { name: "id", maxlength: 63, required: true, autocomplete: "off" })),
    field("Display name (optional)", h("input", { name: "display", autocomplete: "off" })),
    found.pools && poolField(found.pools),
    planField(found.plans, found.default),
    amountFields(),
  ],
  action: "Create tenant",
  request: (given) => ["tenant.create", { id: given.id, display: given.display, pool: given.pool, plan: given.plan, ...amountsOf(given) }],
  done: ({ id }) => `Tenant ${id} was created`,
  check: "Confirm again with the same values to get its key. If that fails and the tenant is listed, rotate its first key.",
});

export const editQuotas = (scope, { id }) =>
  change(scope, Promise.all([ask("GET", "plans"), admin("tenant.show", { tenant: id })]).then((both) => quotasForm(...both)));

function quotasForm({ plans, amounts }, tenant) {
  const isOwn = (plan) => !plans.includes(plan);
  const flat = (one) => ({ ...one?.quotas, weight: one?.weight, plan: one?.plan });
  /** The fields of the last attempt, which may have been saved although its response was lost. */
  let sent;
  const wasSent = (name, values) =>
    sent && String(values[name]) === (sent[name] || String(name === "burst" ? 2 * values.rate : flat(amounts?.[sent.plan])[name]));
  /** Fill in the selected plan's values, except for the tenant's custom ones. A new default leaves typed text alone. */
  const fill = ({ elements }) => {
    const [present, before, after] = [tenant, amounts?.[tenant.plan], amounts?.[elements.plan.value]].map((one) => one && valuesOf(one));
    for (const name of Object.keys(LABELS)) {
      elements[name].defaultValue = (after && present[name] === before?.[name] ? after : present)[name];
    }
  };
  return {
    title: `Quotas of ${tenant.id}`,
    fields: [
      planField([...new Set([...plans, tenant.plan])], tenant.plan, (event) => fill(event.target.form)),
      amountFields(valuesOf(tenant)),
      hint(isOwn(tenant.plan)
        ? `The plan ${tenant.plan} comes from a tenants file, so an empty field keeps its value. With another plan, it gets that plan's value.`
        : "An empty field gets the plan's value. Selecting another plan keeps the values that differ from the present one."),
    ],
    action: "Save quotas",
    async request({ plan, ...given }, form) {
      // A tenant's version also changes with its keys, so only a comparison shows whether saving would undo a change.
      const shown = tenant;
      tenant = await admin("tenant.show", { tenant: shown.id });
      const [before, after] = [shown, tenant].map(flat);
      const changed = Object.keys(after).filter((name) => after[name] !== before[name] && !wasSent(name, after));
      if (changed.length) {
        if (![...form.elements.plan].some(({ value }) => value === tenant.plan)) form.elements.plan.append(...options("", [[tenant.plan, tenant.plan]]));
        if (plan === shown.plan) form.elements.plan.value = tenant.plan;
        fill(form);
        throw refusal(`These values have changed meanwhile: ${changed.map((name) => `${LABELS[name] ?? "Plan"} is now ${after[name]}`).join(", ")}. ` +
          "The fields that you have not edited are up to date. Check them, and save again.");
      }
      sent = { plan, ...given };
      return ["tenant.set", { tenant: tenant.id, version: tenant.version, plan: isOwn(plan) ? undefined : plan, ...amountsOf(given) }];
    },
    done: () => "The quotas were saved",
    check: "Check the tenant's Quotas page.",
  };
}

const CHECK_STATE = "Check whether the Tenants page lists the tenant as suspended.";

export const suspendTenant = (scope, { id }) =>
  change(scope, {
    title: `Suspend ${id}?`,
    text: h("p", {}, "All its API keys stop working until you resume it. Its programs cannot renew their leases, so they lose their locks."),
    fields: [reason("the customer"), hint("The customer will see this text in the errors of its programs and when it signs in.")],
    action: "Suspend tenant",
    danger: true,
    request: (given) => ["tenant.suspend", { tenant: id, reason: given.reason }],
    done: () => `Tenant ${id} was suspended. Its locks stay held until their leases expire.`,
    check: CHECK_STATE,
  });

export const resumeTenant = (scope, { id }) =>
  change(scope, {
    title: `Resume ${id}?`,
    text: h("p", {}, "Its API keys will work again. The audit log shows why it was suspended."),
    action: "Resume tenant",
    request: () => ["tenant.resume", { tenant: id }],
    done: () => `Tenant ${id} was resumed`,
    check: CHECK_STATE,
  });
