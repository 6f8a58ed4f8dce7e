// Helpers that build elements and update the page. Strings are always inserted as text and never parsed as markup.

const SVG = new Set(["svg", "path", "rect", "line", "circle", "g", "text"]);

/** The characters that change the direction of the text around them. */
const DIRECTION_CONTROLS = /[\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069]/g;
const READ_BY_USERS = new Set(["title", "aria-label", "data-title", "placeholder"]);

/** Replace direction controls with their code points. Otherwise a name could pose as another one, or reorder its line. */
const visible = (text) =>
  typeof text === "string"
    ? text.replace(DIRECTION_CONTROLS, (found) => `<U+${found.charCodeAt(0).toString(16).toUpperCase().padStart(4, "0")}>`)
    : text;

/** Create an element. Properties that start with "on" are event handlers, and all others are attributes. */
export function h(tag, properties = {}, ...children) {
  const element = SVG.has(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  for (const [name, value] of Object.entries(properties)) {
    if (value === undefined || value === null || value === false) continue;
    if (name.startsWith("on")) element[name] = value;
    else element.setAttribute(name, value === true ? "" : READ_BY_USERS.has(name) ? visible(value) : value);
  }
  const present = children.flat(Infinity).filter((child) => child !== undefined && child !== null && child !== false);
  element.append(...present.map(visible));
  return element;
}

const HANDLERS = ["onclick", "onsubmit", "onchange", "onkeydown", "onblur", "onpointerdown", "onpointermove", "onpointerleave"];
const USERS_OWN = new Set(["open"]);

/** Update `old` to match `fresh`, preserving focus, scroll position, selection and typed text. Children with a `data-key`
 * keep their identity when they move. */
function morph(old, fresh) {
  if (old.nodeName !== fresh.nodeName) {
    old.replaceWith(fresh);
    return;
  }
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== fresh.data) old.data = fresh.data;
    return;
  }
  for (const { name } of [...old.attributes]) {
    if (!fresh.hasAttribute(name) && !USERS_OWN.has(name)) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  for (const name of HANDLERS) if (old[name] !== fresh[name]) old[name] = fresh[name];
  morphChildren(old, fresh);
}

function morphChildren(old, fresh) {
  const keyed = new Map([...old.children].filter((one) => one.dataset.key).map((one) => [one.dataset.key, one]));
  let at = old.firstChild;
  for (const child of [...fresh.childNodes]) {
    const key = child.dataset?.key;
    const known = keyed.get(key);
    if (known) {
      if (known === at) at = at.nextSibling;
      else old.insertBefore(known, at);
      morph(known, child);
    } else if (at && !key && !at.dataset?.key) {
      const next = at.nextSibling;
      morph(at, child);
      at = next;
    } else {
      old.insertBefore(child, at);
    }
  }
  while (at) {
    const next = at.nextSibling;
    at.remove();
    at = next;
  }
}

/** Update `parent` to contain these children. */
export function show(parent, ...children) {
  const focused = document.activeElement;
  morphChildren(parent, h("div", {}, ...children));
  // Restore the focus, which an element loses when it is moved.
  if (focused?.isConnected && focused !== document.activeElement) focused.focus({ preventScroll: true });
}

/** Wrap user-supplied text, which may be written from right to left. Tables cut it off unless it has the class "all", so
 * it is also the default tooltip. */
export const own = (text, properties = { title: text }) => h("bdi", { class: "own", ...properties }, text);

/** Return the program, process id and host of a client, or nothing if they are unknown. */
export function processText(process) {
  if (!process) return undefined;
  const place = [process.pid && `pid ${process.pid}`, process.host && `on ${process.host}`].filter(Boolean).join(" ");
  return own(process.program && place ? `${process.program} (${place})` : process.program || place, { class: "own all" });
}

/** Announce `text` to screen readers. */
export function announce(text) {
  document.getElementById("news").textContent = visible(text);
}

// Numbers and times.

const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const tenths = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });
const compact = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 1 });
const timeOfDay = new Intl.DateTimeFormat(undefined, { timeStyle: "medium", hourCycle: "h23" });
const clock = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "medium", hourCycle: "h23" });

export const number = (value) => (value < 10 ? tenths : whole).format(value);

/** Return a count with its noun, as in "2 jobs". */
export const counted = (count, one, several = `${one}s`) => `${number(count)} ${count === 1 ? one : several}`;

export const sentence = (text) => `${text[0].toUpperCase()}${text.slice(1)}.`;

/** Format a number compactly, for example as 100K. */
export const about = (value) => compact.format(value);

export const UNITS = [
  [86_400_000, "d"],
  [3_600_000, "h"],
  [60_000, "min"],
  [1000, "s"],
];

/** Format a duration that changes with the clock, for which fractions of a second would only flicker. */
export const duration = (ms) => (ms < 60_000 ? `${Math.floor(ms / 1000)} s` : elapsed(ms));

/** Format a measured duration, including fractions of a unit. */
export function elapsed(ms) {
  const [unit, name] = UNITS.find(([unit]) => ms >= unit) ?? [1, "ms"];
  return `${ms < 1 ? Number(ms.toFixed(2)) : number(ms / unit)} ${name}`;
}

/** Return an element that shows how long ago `ms` was, with the exact time in a tooltip. */
export function since(ms) {
  const then = new Date(ms);
  const text = `${duration(Math.max(Date.now() - ms, 0))} ago`;
  return h("time", { datetime: then.toISOString(), title: clock.format(then) }, text);
}

export function absolute(ms) {
  const then = new Date(ms);
  return (then.toDateString() === new Date().toDateString() ? timeOfDay : clock).format(then);
}

// Page components.

/** Return a table. Each column is [title, class]. Each row is {key, cells}, and its first cell is the row header. On a
 * phone, each row is shown as a labelled paragraph unless `matrix` is set. The ARIA roles are explicit because a table
 * loses its implicit roles when CSS changes its display type. */
export function table(caption, columns, rows, empty, { matrix = false } = {}) {
  if (!rows.length) return h("p", { class: "empty" }, empty);
  const head = columns.map(([title, kind]) =>
    h("th", { scope: "col", role: "columnheader", class: kind }, title.cloneNode?.(true) ?? title),
  );
  const cell = (content, at) => {
    const [title, kind] = columns[at];
    if (at === 0) return h("th", { scope: "row", role: "rowheader", class: kind }, content);
    return h("td", { role: "cell", class: kind, "data-title": typeof title === "string" ? title : title.dataset?.title }, content);
  };
  const body = rows.map(({ key, cells }) => h("tr", { role: "row", "data-key": key }, cells.map(cell)));
  // The tabindex lets keyboard users scroll the table.
  return h(
    "div",
    { class: "scrolls", tabindex: 0, role: "region", "aria-label": caption },
    h(
      "table",
      { role: "table", class: matrix ? "matrix" : null, "aria-label": caption },
      h("thead", { role: "rowgroup" }, h("tr", { role: "row" }, head)),
      h("tbody", { role: "rowgroup" }, body),
    ),
  );
}

/** The column that contains a row's buttons. */
export const ACTIONS = [h("span", { class: "unseen" }, "Actions"), "figure"];

/** Return a bar that shows how much of a limit is used. Without `kind`, the bar changes colour near the limit. */
export function bar(used, limit, kind) {
  const part = limit > 0 ? Math.min(used / limit, 1) : Number(used > 0);
  kind ??= part >= 0.95 ? "bad" : part >= 0.75 ? "warn" : "";
  return h(
    "svg",
    { class: `bar ${kind}`, "aria-hidden": "true" },
    h("rect", { class: "all", width: "100%", height: "100%" }),
    h("rect", { width: `${(part * 100).toFixed(1)}%`, height: "100%" }),
  );
}

export const hint = (...text) => h("p", { class: "hint" }, text);

/** Return a notice that explains why a result of `orNote` is missing, or nothing if the result is present. */
export const note = (found) => found?.note && h("p", { class: found.isTurnedOff ? "note" : "note warn" }, found.note.message);

export const panel = (title, ...content) => h("section", { class: "stack", "data-key": title }, h("h2", {}, title), content);

/** Return a definition list of [name, value] pairs, omitting pairs without a value. */
export const facts = (pairs, kind = "") =>
  h("dl", { class: `facts ${kind}` }, pairs.map(([name, value]) => value && h("div", {}, h("dt", {}, name), h("dd", {}, value))));

export const field = (label, input) => h("label", {}, h("span", {}, label), input);

export const options = (chosen, all) =>
  all.map(([value, text]) => h("option", { value, selected: value === chosen }, text));
