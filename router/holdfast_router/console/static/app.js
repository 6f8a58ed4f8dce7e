// The application shell: sign-in, navigation, the summary bar and periodic refresh.

import { showNotice } from "./actions.js";
import { Problem, actAs, ask, query } from "./api.js";
import { audit } from "./audit.js";
import { cluster } from "./cluster.js";
import { connections } from "./connections.js";
import { deadlocks } from "./deadlocks.js";
import { contention } from "./contention.js";
import { about, absolute, announce, bar, duration, field, h, number, options, show } from "./dom.js";
import { keys } from "./keys.js";
import { lock } from "./lock.js";
import { locks } from "./locks.js";
import { losses } from "./losses.js";
import { partial, rateUse, summed } from "./outcomes.js";
import { overview } from "./overview.js";
import { period } from "./period.js";
import { conditions, findings } from "./problems.js";
import { quotas } from "./quotas.js";
import { jobs, queues } from "./recipes.js";
import { sessions } from "./sessions.js";
import { tenants } from "./tenants.js";
import { trace } from "./trace.js";
import { traces } from "./traces.js";
import { usage } from "./usage.js";
import { address, link } from "./view.js";

/** The pages. Each page has these properties:
 *   id, title  the page's name in the URL, and its heading
 *   every      the refresh interval in milliseconds
 *   load       (scope) => the data to show; scope.kept is an object that persists while the page is open. If the data has
 *              a large number of `requests`, the page is refreshed less often
 *   isPending  (loaded) => whether the history may not have the data yet, so that a new page loads again soon
 *   search     (scope) => the search form, which stays when the router rejects a filter
 *   view       (scope, loaded) => elements
 *   range      (scope) => the fields that request scope.activity.chart, if the page needs that
 *   allowed    (me) => whether the signed-in key may use the page
 *   about      "tenant" (the default), "cluster", which only the operator sees, or "both"
 *   hidden     whether the page is omitted from the navigation */
const PAGES = [
  cluster, tenants, overview, period, locks, lock, contention, losses, deadlocks, jobs, queues, sessions, connections, traces, trace,
  quotas, usage, keys, audit,
];

/** The sections of a tenant's navigation, with their pages. */
const SECTIONS = [
  ["Overview", [overview]],
  ["Locks", [locks, contention, losses, deadlocks]],
  ["Work", [jobs, queues]],
  ["Clients", [sessions, connections, traces]],
  ["Account", [quotas, usage, keys, audit]],
];

/** The only pages of a key with the role `tenants`. For it, Quotas takes the place of the Overview. */
const TENANTS_ROLE_PAGES = [tenants, quotas, usage, keys];

/** The pages that old links lead to. An election is stored as an ordinary lock. */
const RETIRED = new Map([["elections", "locks"]]);

const TICK_MS = 2000;
/** The time without a completed refresh after which a page is shown as out of date. */
const STALE_MS = 4500;
const PENDING_MS = 30_000;
const SLOWEST_MS = 60_000;

let me = null;
/** A counter of page visits, used to discard responses for a page that the user has left. */
let visit = 0;
let wake = () => {};

const app = document.getElementById("app");

const isAllowed = (page) =>
  me.role === "tenants" ? TENANTS_ROLE_PAGES.includes(page) : (page.about !== "cluster" || me.operator) && (page.allowed?.(me) ?? true);

const headingOf = (page, scope) => page.heading?.(scope) ?? page.title;

async function open() {
  const mine = ++visit;
  wake();
  const { id, params } = address();
  const tenant = me.operator ? (params.tenant ?? "") : me.tenant;
  const isOpen = (one) => isAllowed(one) && (tenant !== "" || (one.about ?? "tenant") !== "tenant");
  const wanted = id === overview.id && !isAllowed(overview) ? quotas.id : (RETIRED.get(id) ?? id);
  const page = PAGES.find((one) => one.id === wanted && isOpen(one)) ?? PAGES.find(isOpen);
  const scope = {
    me,
    /** The id of the tenant that the page shows. */
    tenant,
    /** The tenant id to send in requests. It is empty unless the operator is signed in. */
    asked: me.operator ? tenant : "",
    params,
    /** The URL at which the page was opened. Sorting and paging do not change it, so the page keeps its elements. */
    opened: location.hash,
    kept: {},
    activity: null,
    /** Whether the latest refresh has failed or is late, so that the page shows the past. */
    isStale: false,
    /** The time at which the page's data arrived. */
    loadedAt: 0,
    /** Return the URL of another page for the same tenant and time range. */
    to: (other, more) => link(other, { tenant: scope.asked, range: params.range, since: params.since, until: params.until }, more),
    /** Return the URL of this view with some parameters changed. */
    here: (changes) => link(page.id, scope.params, changes),
    reload: () => {
      due = 0;
      isWanted = true;
      wake();
    },
  };
  const isAboutTenant = page.about !== "cluster" && tenant !== "";
  const pendingUntil = Date.now() + PENDING_MS;
  let due = 0;
  /** Whether a reload was requested since the current one began. */
  let isWanted;
  let isFirst = true;
  let loaded;
  let problem = null;
  // Until the first refresh, the screen shows the previous page, which is up to a tick old.
  let refreshedAt = Date.now() - TICK_MS;
  let lateTimer;
  const drawLate = () => {
    if (mine !== visit) return;
    scope.isStale = true;
    draw(page, scope, loaded, problem);
    lateTimer = setTimeout(drawLate, 1000);
  };
  document.title = `${h("h1", {}, headingOf(page, scope)).textContent} – Holdfast`;
  while (mine === visit) {
    isWanted = false;
    lateTimer = setTimeout(drawLate, refreshedAt + STALE_MS - Date.now());
    try {
      const isDue = Date.now() >= due;
      if (isAboutTenant) scope.activity = await loadActivity(scope, isDue && page.range?.(scope));
      else if (!isDue) await ask("GET", "session"); // A page with a long interval must also notice a silent router.
      if (isDue) {
        due = Date.now() + (page.every ?? TICK_MS);
        loaded = (await page.load?.(scope)) ?? null;
        [scope.loadedAt, problem] = [Date.now(), null];
        if (loaded?.requests > 2 && !isWanted) due = Date.now() + Math.min(page.every * loaded.requests, SLOWEST_MS);
        if (Date.now() < pendingUntil && page.isPending?.(loaded)) due = 0;
      }
      refreshedAt = Date.now();
    } catch (error) {
      if (!(error instanceof Problem)) throw error;
      if (mine !== visit) return;
      if (error.status === 401) return signIn(error.message);
      problem = error;
      // Retry on the next tick, except that a throttled page keeps its normal refresh interval.
      if (error.status !== 429 || due === Infinity) due = 0;
    }
    clearTimeout(lateTimer);
    if (mine !== visit) return;
    scope.isStale = problem !== null;
    draw(page, scope, loaded, problem);
    if (isFirst) {
      window.scrollTo(0, 0);
      // The first match of a search would otherwise be many presses of Tab away.
      if (app.dataset.page !== undefined) (document.querySelector("[data-match]") ?? document.querySelector("h1")).focus();
      isFirst = false;
    }
    app.dataset.page = location.hash;
    if (!isWanted) await pause(TICK_MS);
  }
}

/** Load the tenant's current figures. The chart changes less often, so it is kept unless `range` is given. */
async function loadActivity(scope, range) {
  const found = await ask("GET", query("activity", { tenant: scope.asked, ...range }));
  return { ...found, chart: found.chart ?? scope.activity?.chart };
}

/** Wait for `ms` milliseconds or until `wake` is called. Keep waiting while the tab is hidden, so that it sends no
 * requests. */
async function pause(ms) {
  await new Promise((resolve) => {
    wake = resolve;
    setTimeout(resolve, ms);
  });
  while (document.hidden) await new Promise((resolve) => (wake = resolve));
}

function draw(page, scope, loaded, problem) {
  const isLoaded = loaded !== undefined;
  const isRejected = [400, 403].includes(problem?.status);
  show(
    app,
    h("a", { class: "skip", href: "#main", onclick: skip }, "Skip to content"),
    header(page, scope),
    scope.activity && !me.prefix && summary(scope),
    h(
      "main",
      { id: "main" },
      sectionPages(page, scope),
      h("h1", { tabindex: -1, "data-key": `title-${scope.opened}` }, headingOf(page, scope)),
      problem && h("p", { class: "problem", role: "alert" }, problem.message),
      scope.isStale && staleNotice(scope, problem),
      // The Overview has these in its own list.
      scope.activity && !(page === overview && loaded) && findings(conditions(scope)),
      (isLoaded || isRejected) &&
        h("div", { "data-key": `page-${scope.opened}`, class: isLoaded && scope.isStale && "old" }, page.search?.(scope), isLoaded && page.view(scope, loaded)),
    ),
  );
}

function staleNotice({ loadedAt }, problem) {
  const age = loadedAt > 0 && [h("strong", {}, "Out of date."), ` This page was last read ${duration(Date.now() - loadedAt)} ago, at ${absolute(loadedAt)}. `];
  return (age || !problem) && h("p", { class: "note warn stale", "data-key": "stale" }, age, !problem && "Waiting for the service to respond.");
}

function skip(event) {
  event.preventDefault();
  document.querySelector("h1").focus();
}

const isAt = (page, one) => one === page || one === page.within;

const tab = (title, href, current) => h("li", {}, h("a", { href, "aria-current": current }, title));

/** Return the links to the pages of the current section, if it has several. */
function sectionPages(page, scope) {
  const [title, all] = (scope.tenant !== "" && SECTIONS.find(([, pages]) => pages.some((one) => isAt(page, one)))) || ["", []];
  const tabs = all.filter(isAllowed).map((one) => tab(one.title, scope.to(one.id), isAt(page, one) && "page"));
  return tabs.length > 1 && h("nav", { class: "pages", "aria-label": title, "data-key": "pages" }, h("ul", {}, tabs));
}

function header(page, scope) {
  const isAboutTenant = scope.tenant !== "" && page.about !== "cluster";
  const cluster = PAGES.filter((one) => isAllowed(one) && !one.hidden && (one.about ?? "tenant") !== "tenant");
  const clusterTab = (one) => tab(one.title, scope.to(one.id, { tenant: "" }), !isAboutTenant && isAt(page, one) && "page");
  const sectionTab = ([title, pages]) => {
    const first = pages.find(isAllowed);
    return first && tab(title, scope.to(first.id), pages.some((one) => isAt(page, one)) && (pages.length > 1 ? "true" : "page"));
  };
  return h(
    "header",
    {},
    h("a", { class: "brand", href: link("") }, "Holdfast"),
    h(
      "nav",
      { "aria-label": "Pages" },
      me.operator && h("ul", {}, cluster.map(clusterTab)),
      isAboutTenant && h("div", {}, h("span", { class: "tenant" }, scope.tenant), h("ul", {}, SECTIONS.map(sectionTab))),
    ),
    h("div", { class: "tools" }, themes(), h("button", { type: "button", onclick: signOut }, "Sign out")),
  );
}

/** Return the summary of the tenant's current activity, which appears at the top of each of its pages. */
function summary(scope) {
  const { used, held_quota, waiting, tenant, recent, has_rates, coverage } = scope.activity;
  const { refused = null, timeouts = null } = has_rates ? summed(recent) : {};
  // A quota can be used by more than its figure counts.
  const further = (count, what) => count > 0 && h("dd", {}, h("small", {}, `+ ${about(count)} for ${what}`));
  const figure = (name, value, limit, kind, counted = value, what = "") =>
    h(
      "div",
      { class: kind },
      h("dt", {}, name),
      h("dd", {}, h("strong", {}, value === null ? "–" : number(value)), limit && h("small", {}, ` of ${about(limit)}`)),
      limit && value !== null && h("dd", {}, bar(counted, limit)),
      value !== null && further(counted - value, what),
    );
  const [held, waiters, sessions] = used ?? [null, null, null];
  const figures = [
    figure("Operations/s", has_rates ? rateUse(scope.activity) : null, tenant.quotas.rate),
    figure("Refused/s", refused, null, refused ? "bad" : null),
    figure("Timeouts/s", timeouts, null, timeouts ? "bad" : null),
    figure("Locks held", held, tenant.quotas.held, null, held_quota, "offers, jobs, gates, checkpoints"),
    figure("Waiting", used ? waiting : null, tenant.quotas.waiters, null, waiters, "claims in further groups"),
    figure("Sessions", sessions, tenant.quotas.sessions),
  ];
  return h("section", { "aria-label": "Now", class: scope.isStale && "old" }, h("dl", { class: "summary" }, figures), partial(coverage, "The rates"));
}

function themes() {
  const choose = (event) => {
    const chosen = event.target.value;
    if (chosen) {
      document.documentElement.dataset.theme = chosen;
      localStorage.setItem("holdfast-theme", chosen);
    } else {
      delete document.documentElement.dataset.theme;
      localStorage.removeItem("holdfast-theme");
    }
  };
  const present = document.documentElement.dataset.theme ?? "";
  const all = [["", "System"], ["light", "Light"], ["dark", "Dark"]];
  return h("select", { "aria-label": "Colour scheme", onchange: choose }, options(present, all));
}

// Sign-in.

function signIn(why = "") {
  visit += 1;
  me = null;
  document.title = "Sign in – Holdfast";
  app.dataset.page = "sign-in";
  const submit = async (event) => {
    event.preventDefault();
    const form = event.target;
    try {
      me = await ask("POST", "session", { api_key: form.elements.key.value });
      actAs(me.key);
    } catch (error) {
      const isUnknown = error.status === 401 && !error.message.includes("expired");
      return signIn(isUnknown ? "This API key is not valid for this cluster." : error.message);
    }
    form.reset();
    return open();
  };
  show(
    app,
    h(
      "main",
      { class: "sign-in", "data-key": "sign-in" },
      h("h1", {}, "Holdfast"),
      h(
        "form",
        { onsubmit: submit },
        field(
          "API key",
          h("input", { name: "key", type: "password", required: true, autocomplete: "off", placeholder: "hf_…" }),
        ),
        why && h("p", { class: "problem", role: "alert" }, why),
        h("button", { class: "primary" }, "Sign in"),
      ),
      h("p", { class: "hint" }, h("code", {}, "holdfast up"), " prints a key for its cluster. For other clusters, an administrator of " +
        "your tenant can create a key with this command: ", h("code", {}, "holdfast key create NAME --tenant TENANT --role read")),
    ),
  );
  document.querySelector("input").focus();
}

async function signOut() {
  try {
    await ask("DELETE", "session");
  } catch (error) {
    showNotice("You may still be signed in", error.status ? error.message : "The router did not respond. Try again.");
    return;
  }
  signIn();
  announce("Signed out");
}

// Keyboard shortcut: "/" focuses the search field.

document.addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.ctrlKey || event.metaKey || event.altKey) return;
  if (!me || event.target.closest("input, select, textarea, dialog")) return;
  event.preventDefault();
  const search = document.querySelector("input[type=search]");
  if (search) search.focus();
});

document.addEventListener("visibilitychange", () => wake());
window.addEventListener("hashchange", () => me && open());

for (;;) {
  try {
    me = await ask("GET", "session");
    actAs(me.key);
    open();
    break;
  } catch (error) {
    // Retry if the router is still starting or is unreachable.
    if (error.status && error.status < 500) {
      signIn(error.status === 401 ? "" : error.message);
      break;
    }
    show(app, h("main", {}, h("h1", {}, "Holdfast"), h("p", { class: "problem", role: "alert" }, error.message)));
    await pause(TICK_MS);
  }
}
