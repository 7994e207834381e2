// Components that several screens share.

import { h } from "./dom.js";
import { elapsedMs, formatArguments, formatCount, formatDuration, formatShortCount, formatTime } from "./format.js";

// The words that the API reports for jobs, attempts, steps, schedules and members, by the class name of their colour.
const WORDS_BY_STYLE = {
  good: ["succeeded", "received", "alive"],
  run: ["running"],
  wait: ["waiting", "retrying", "interrupted", "paused", "task paused", "stopped", "suspect"],
  bad: ["failed", "held", "timed_out", "crashed", "discarded", "lost", "dead"],
};

export const stateStyle = (word) => Object.keys(WORDS_BY_STYLE).find((style) => WORDS_BY_STYLE[style].includes(word)) ?? "";

export const pill = (style, text) => h("span", { class: `pill ${style}` }, text);
export const badge = (word) => pill(stateStyle(word), word.replace("_", " "));

// Return the number beside the label of a tab, or null if it is not known.
export const tabCount = (count, style = "") =>
  (count === undefined ? null : [" ", h("span", { class: `count ${count ? style : "zero"}`, title: formatCount(count) }, formatShortCount(count))]);

// Return the address of a screen. Empty values are left out of the query.
export function screenUrl(name, query = {}) {
  const search = String(new URLSearchParams(Object.entries(query).filter(([, value]) => value)));
  return search ? `#/${name}?${search}` : `#/${name}`;
}

// Return links that set one parameter of the current screen. Each choice is [value, label, optional count].
export const tabs = (label, route, parameter, current, choices) => h("nav", { class: "tabs", "aria-label": label, key: label },
  choices.map(([value, text, count]) =>
    h("a", { href: screenUrl(route.name, { ...route.query, [parameter]: value, after: null }), "aria-current": value === current ? "true" : null },
      text, tabCount(count))));

export const title = (text, ...children) => h("div", { class: "title" }, h("h1", {}, text), ...children);
export const panel = (heading, ...children) => h("section", { class: "panel pad", key: heading }, h("h2", {}, heading), ...children);
export const jobLink = (id, text) => h("a", { class: text ? null : "id link", href: screenUrl("job", { id }) }, text ?? shortId(id));
export const timestamp = (iso, now) => h("time", { datetime: iso }, formatTime(iso, now));
export const shortId = (id) => (/^[0-9a-f]{32}$/.test(id) ? `${id.slice(0, 6)}…${id.slice(-8)}` : id);
export const timeAgo = (iso, now) => h("time", { datetime: iso, title: formatTime(iso, now) }, formatAge(elapsedMs(iso, now)));
const formatAge = (ms) => (ms < 1000 ? "just now" : `${formatDuration(Math.floor(ms / 1000) * 1000)} ago`);

export function timeUntil(iso, now) {
  const remainingMs = new Date(iso) - new Date(now);
  const text = remainingMs > 0 ? `in ${formatDuration(Math.ceil(remainingMs / 1000) * 1000)}` : "now";
  return h("time", { datetime: iso, title: formatTime(iso, now) }, text);
}

export const tile = (label, value, caption, href, className) => h(href ? "a" : "div", { class: `tile ${className ?? ""}`, href },
  h("span", {}, label), h("strong", {}, value), h("small", {}, caption || "\u00a0"));

export const emptyState = (heading, ...text) => h("div", { class: "empty" }, h("h2", {}, heading), h("p", {}, ...text));

export function unreachableNote(data) {
  return data.silent?.length
    ? h("p", { class: "note wait" }, `No reply from ${data.silent.join(", ")}: their jobs are not shown.`)
    : null;
}

export function missingHistoryNote(deaths) {
  const names = [...new Set(deaths.filter((death) => death.is_history_missing).map((death) => death.node))];
  return names.length
    ? h("a", { class: "note wait", href: "#/members", key: "missing history" },
      `The history of ${names.join(", ")} is missing: finished jobs that were recorded there before the death may not be listed or counted.`)
    : null;
}

// Return a table whose rows become cards on a phone. Each column is [header, function from row to cell, class name].
// A screen with several tables gives each a `label`.
export function table(columns, rows, keyOf, label = undefined) {
  return h("div", { class: "panel rows", key: label ?? "table" }, h("table", { "aria-label": label },
    h("thead", {}, h("tr", {}, columns.map(([header, , className]) => h("th", { class: className, scope: "col" }, header)))),
    h("tbody", {}, rows.map((row) => h("tr", { key: keyOf(row) }, columns.map(([header, cell, className]) =>
      h("td", { class: className, "data-name": typeof header === "string" ? header : null }, cell(row))))))));
}

export const button = (text, onclick, className, props) => h("button", { type: "button", class: className, onclick, ...props }, text);

export function argumentsCell({ params, omitted_params_bytes: omittedBytes }) {
  const text = omittedBytes ? `(${(omittedBytes / 2 ** 20).toFixed(1)} MiB, not listed)` : formatArguments(params);
  return h("span", { class: "params", title: text }, text || "–");
}

// Show how much of a capacity is in use.
export const usageBar = (used, capacity, description) =>
  h("span", { class: "load", share: capacity ? Math.max(0, Math.min(1, used / capacity)) : 0, title: description }, h("i", {}), `${formatCount(used)}/${formatCount(capacity)}`);

// Show the progress that a running job has reported. There is a bar only if the job reported a total.
export function progressBar(progress) {
  if (!progress) return null;
  const { done, total, text } = progress;
  return h("span", { class: "progress" },
    total ? usageBar(done, total) : done ? formatCount(done) : null,
    text ? h("span", { class: "muted" }, text) : null);
}
