// Time series charts in SVG, with axes, marks for node starts, and a cursor for the pointer and the arrow keys.
//
// All coordinates are percentages of the plot area, so a chart fits any width without being measured.

import { h } from "./dom.js";
import { formatClock, formatDay, formatTime, zoneName } from "./format.js";
import { redraw } from "./polling.js";

const MINUTE_MS = 60_000;
const HOUR_MS = 60 * MINUTE_MS;
const DAY_MS = 24 * HOUR_MS;
const TIME_STEPS_MS = [[MINUTE_MS, [1, 2, 5, 10, 15, 30]], [HOUR_MS, [1, 2, 3, 6, 12]], [DAY_MS, [1, 2, 7, 14, 28]]]
  .flatMap(([unitMs, counts]) => counts.map((count) => count * unitMs));
const TIME_TICKS = 5;
const VALUE_TICKS = 4;

// The time that the user points at, or null. All charts of a screen share it, so that their values can be compared.
let cursorMs = null;

const percent = (share) => `${(100 * share).toFixed(2)}%`;
const isKnown = (value) => value !== null && value !== undefined;

function moveCursor(atMs) {
  if (atMs === cursorMs) return;
  cursorMs = atMs;
  redraw();
}

// Return round values from 0 to at least `max`. Durations of more than a minute are round in minutes or hours.
function valueTicks(max, isDuration) {
  const least = Math.max(1, max / VALUE_TICKS);
  const power = 10 ** Math.floor(Math.log10(least));
  const decimalStep = [1, 2, 5, 10].map((factor) => factor * power).find((step) => step >= least);
  const step = (isDuration && least > 20_000 && [30_000, ...TIME_STEPS_MS].find((stepMs) => stepMs >= least)) || decimalStep;
  return Array.from({ length: Math.max(1, Math.ceil(max / step)) + 1 }, (_, index) => index * step);
}

// Return [time, label] for times that are round in the browser's time zone.
function timeTicks(startMs, endMs) {
  const stepMs = TIME_STEPS_MS.find((candidate) => candidate >= (endMs - startMs) / TIME_TICKS) ?? TIME_STEPS_MS.at(-1);
  const offsetMs = (atMs) => new Date(atMs).getTimezoneOffset() * MINUTE_MS;
  const ticks = [];
  for (let localMs = Math.ceil((startMs - offsetMs(startMs)) / stepMs) * stepMs; localMs + offsetMs(localMs) <= endMs; localMs += stepMs) {
    const atMs = localMs + offsetMs(localMs);
    ticks.push([atMs, localMs % DAY_MS ? formatClock(atMs) : formatDay(atMs)]);
  }
  return ticks;
}

// Return a line through the middle of each bucket. Unknown values leave gaps, and a value without neighbours is a dot.
function line(values, max, color) {
  const points = values.flatMap((value, index) => (isKnown(value) ? [{
    at: `${(100 * (index + 0.5) / values.length).toFixed(2)} ${(100 - 100 * value / max).toFixed(2)}`,
    isFirst: !isKnown(values[index - 1]),
    isLast: !isKnown(values[index + 1]),
  }] : []));
  return [
    h("path", { class: `line ${color}`, d: points.map(({ at, isFirst }) => `${isFirst ? "M" : "L"}${at}`).join("") }),
    h("path", { class: `line dots ${color}`, d: points.filter(({ isFirst, isLast }) => isFirst && isLast).map(({ at }) => `M${at}h0`).join("") }),
  ];
}

// Return the path of one bar for each bucket. Each bar starts at the height `bases[index]`.
function barsPath(values, bases, max) {
  const width = 100 / values.length;
  return values.map((value, index) => (value
    ? `M${(width * (index + 0.1)).toFixed(2)} ${100 - 100 * bases[index] / max}v${-100 * value / max}h${(width * 0.8).toFixed(2)}v${100 * value / max}z`
    : "")).join("");
}

// Return an SVG element that stretches paths in a square of 100 by 100 to its own size.
const stretched = (props, paths) => h("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none", ...props }, paths);

// Return a small line without axes, for a table cell.
export function sparkline(values) {
  const max = Math.max(1, ...values.filter(isKnown));
  return stretched({ class: "sparkline", "aria-hidden": "true" }, line(values, max, "accent"));
}

// Return a chart. Bars are stacked counts, and lines are durations in milliseconds.
// - `axis` is {start, step_ms, deploys}: the start of the first bucket, the length of each, and the times at which nodes started.
// - Each of `series` is {label, color, values, overall}. The legend shows `overall` unless the cursor is on a bucket.
export function timeChart({ heading, kind, axis, series, format, now }) {
  const count = series[0].values.length;
  const startMs = Date.parse(axis.start);
  const endMs = startMs + count * axis.step_ms;
  const x = (atMs) => percent((atMs - startMs) / (endMs - startMs));
  const sumsBelow = (level) => series[0].values.map((_, index) => series.slice(0, level).reduce((sum, { values }) => sum + values[index], 0));
  const heights = kind === "bars" ? sumsBelow(series.length) : series.flatMap(({ values }) => values.filter(isKnown));
  const ticks = valueTicks(Math.max(0, ...heights), kind === "lines");
  const max = ticks.at(-1);

  const selected = cursorMs !== null && cursorMs >= startMs && cursorMs < endMs ? Math.floor((cursorMs - startMs) / axis.step_ms) : null;
  const select = (index) => moveCursor(startMs + Math.max(0, Math.min(count - 1, index)) * axis.step_ms);
  const onpointer = (event) => {
    const { left, width } = event.currentTarget.getBoundingClientRect();
    select(Math.floor(count * (event.clientX - left) / width));
  };
  const onkeydown = (event) => {
    const index = { ArrowLeft: (selected ?? count) - 1, ArrowRight: (selected ?? count) + 1, Home: 0, End: count - 1 }[event.key];
    if (index === undefined) return;
    event.preventDefault();
    select(index);
  };
  const deploys = axis.deploys.filter((iso) => Date.parse(iso) >= startMs && Date.parse(iso) <= endMs);

  return h("figure", { class: "panel chart", key: heading },
    h("figcaption", {}, h("h2", {}, heading),
      h("span", { class: "legend", "aria-live": selected === null ? null : "polite" },
        selected === null ? null : h("span", {}, formatTime(startMs + selected * axis.step_ms, now)),
        series.map(({ label, color, values, overall }) => {
          const value = selected === null ? overall : values[selected];
          return h("span", { class: `key ${color}` }, `${label} `, value === undefined ? null : h("b", {}, format(value)));
        }))),
    h("svg", {
      class: "plot", tabindex: "0", role: "img", "aria-label": `${heading}. Use the arrow keys to read the values.`,
      onpointermove: onpointer, onpointerdown: onpointer, onkeydown, onblur: () => moveCursor(null),
      onpointerleave: (event) => { if (event.pointerType === "mouse") moveCursor(null); },
    },
    h("g", { class: "value-axis" }, ticks.map((value) => [
      h("line", { x1: 0, x2: "100%", y1: percent(1 - value / max), y2: percent(1 - value / max) }),
      h("text", { x: -8, y: percent(1 - value / max) }, value ? format(value) : "0"),
    ])),
    h("g", { class: "time-axis" }, timeTicks(startMs, endMs)
      .filter(([atMs]) => atMs - startMs > (endMs - startMs) / 10) // The name of the zone takes the room at the left.
      .map(([atMs, label]) => h("text", { x: x(atMs), y: "100%", dy: 17 }, label))),
    h("text", { class: "zone", x: 0, y: "100%", dx: -48, dy: 17 }, zoneName(endMs)),
    h("g", {}, selected === null ? null : h("rect", { class: "cursor", x: percent(selected / count), width: percent(1 / count), height: "100%" })),
    stretched({}, series.map(({ color, values }, level) => (kind === "bars"
      ? h("path", { class: `bar ${color}`, d: barsPath(values, sumsBelow(level), max) })
      : line(values, max, color)))),
    deploys.map((iso, index) => h("g", { class: "deploy" }, h("title", {}, `Nodes started at ${formatTime(iso, now)}`),
      h("line", { x1: x(Date.parse(iso)), x2: x(Date.parse(iso)), y1: -4, y2: "100%" }),
      // Of several marks that are close together, only the last has a label.
      Date.parse(deploys[index + 1]) - Date.parse(iso) < (endMs - startMs) / 4 ? null : h("text", { x: x(Date.parse(iso)), y: -7 }, "node start")))));
}
