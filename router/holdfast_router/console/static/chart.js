// Line charts of a time range, each with a text description for screen readers.

import { duration, elapsed, h, number } from "./dom.js";

const HEIGHT = 100;

/** Round `value` up to the next number in the series 1, 2, 5, 10, 20 … */
function ceiling(value) {
  const unit = 10 ** Math.floor(Math.log10(Math.max(value, 1)));
  return [1, 2, 5, 10].map((times) => times * unit).find((limit) => limit >= value);
}

/** Return the SVG path for `values`. A null value leaves a gap in the line. */
function line(values, top) {
  let path = "";
  let pen = "M";
  values.forEach((value, at) => {
    if (value === null) {
      pen = "M";
    } else {
      // The segment of length zero draws a dot for a value without neighbours.
      path += `${pen}${at} ${(HEIGHT - (value / top) * HEIGHT).toFixed(1)}h0`;
      pen = "L";
    }
  });
  return path;
}

/** The chart title and sample index under the pointer. The position is kept when the chart is redrawn. */
let pointed = null;

/** Return a chart. `series` is a list of {name, kind, values}; all series have the same length. `span` has the `name` of the
 * time range and the `step_ms` between two values. */
export function chart(title, series, span, { legend = false } = {}) {
  const length = series[0].values.length;
  const known = series.map((one) => one.values.filter((value) => value !== null));
  const top = ceiling(Math.max(...known.flat(), 0));
  const latest = series.map((one) => one.values.at(-1));
  const said = series.map((one, at) =>
    known[at].length
      ? `${one.name} ${latest[at] === null ? "unknown" : number(latest[at])} now, ${number(Math.max(...known[at]))} at most`
      : `${one.name} unknown`,
  );

  const at = pointed?.title === title && pointed.at < length ? pointed.at : null;
  const reading = (at) => {
    const values = series.map((one) => (one.values[at] === null ? "unknown" : number(one.values[at])));
    return `${at === length - 1 ? "now" : `${elapsed((length - 1 - at) * span.step_ms)} ago`}: ${values.join(", ")}`;
  };
  const point = (event) => {
    const figure = event.currentTarget.closest("figure");
    const { left, width } = event.currentTarget.getBoundingClientRect();
    const part = Math.min(Math.max((event.clientX - left) / width, 0), 1);
    pointed = { title, at: Math.round(part * (length - 1)) };
    figure.querySelector(".reading").textContent = reading(pointed.at);
    const pointer = figure.querySelector(".pointer");
    pointer.setAttribute("x1", pointed.at);
    pointer.setAttribute("x2", pointed.at);
  };
  const leave = (event) => {
    pointed = null;
    const figure = event.currentTarget.closest("figure");
    figure.querySelector(".reading").textContent = "";
    for (const end of ["x1", "x2"]) figure.querySelector(".pointer").setAttribute(end, -1);
  };

  return h(
    "figure",
    { class: "chart" },
    h(
      "figcaption",
      {},
      h("h2", {}, title),
      legend &&
        h("ul", { class: "legend" }, series.map((one) => h("li", { class: one.kind }, one.name))),
    ),
    h(
      "span",
      { class: "scale", "aria-hidden": "true" },
      h("span", {}, number(top)),
      h("span", { class: "reading" }, at === null ? "" : reading(at)),
    ),
    h(
      "svg",
      {
        viewBox: `0 -2 ${length - 1} ${HEIGHT + 4}`,
        preserveAspectRatio: "none",
        role: "img",
        "aria-label": `${title}, last ${span.name}: ${said.join("; ")}`,
        onpointermove: point,
        onpointerleave: leave,
      },
      [0, 0.5, 1].map((part) =>
        h("line", { x1: 0, x2: length - 1, y1: part * HEIGHT, y2: part * HEIGHT, class: "grid" }),
      ),
      h("line", { x1: at ?? -1, x2: at ?? -1, y1: 0, y2: HEIGHT, class: "pointer" }),
      series.map((one) => h("path", { d: line(one.values, top), class: one.kind })),
    ),
    h("span", { class: "scale", "aria-hidden": "true" }, h("span", {}, `${duration(length * span.step_ms)} ago`), h("span", {}, "now")),
  );
}
