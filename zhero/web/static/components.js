// Components that several screens share.

import { h } from "./dom.js";
import { elapsedMs, formatArguments, formatCount, formatDuration, formatTime } from "./format.js";

// The label and class name of each job state and member state that the API reports.
const STATES = {
  ready: ["waiting", "wait"],
  lent: ["assigned", "run"],
  delayed: ["scheduled", ""],
  doubtful: ["doubtful", "bad"],
  running: ["running", "run"],
  dead: ["failed", "bad"],
  failed: ["failed", "bad"],
  succeeded: ["succeeded", "good"],
  alive: ["alive", "good"],
  suspect: ["suspected", "wait"],
};

// Return a badge in the colour of a state. `text` replaces the state's own label.
export function badge(state, text) {
  const [label, className] = STATES[state] ?? [state, ""];
  return h("span", { class: `pill ${className}` }, text ?? label);
}

export const title = (text, ...children) => h("div", { class: "title" }, h("h1", {}, text), ...children);
export const jobLink = (id, text) => h("a", { class: "id", href: `#/job?id=${encodeURIComponent(id)}` }, text ?? shortId(id));
export const shortId = (id) => (/^[0-9a-f]{32}$/.test(id) ? `${id.slice(0, 4)}…${id.slice(-8)}` : id);
export const timeAgo = (iso, now) => h("time", { datetime: iso, title: formatTime(iso, now) }, formatAge(elapsedMs(iso, now)));
const formatAge = (ms) => (ms < 1000 ? "just now" : `${formatDuration(ms < 10_000 ? Math.floor(ms / 1000) * 1000 : ms)} ago`);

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

// Return a table whose rows become cards on a phone. Each column is [header, function from row to cell, class name].
export function table(columns, rows, keyOf) {
  return h("div", { class: "panel" }, h("table", {},
    h("thead", {}, h("tr", {}, columns.map(([header, , className]) => h("th", { class: className, scope: "col" }, header)))),
    h("tbody", {}, rows.map((row) => h("tr", { key: keyOf(row) }, columns.map(([header, cell, className]) =>
      h("td", { class: className, "data-name": typeof header === "string" ? header : null }, cell(row))))))));
}

export const button = (text, onclick, className, props) => h("button", { type: "button", class: className, onclick, ...props }, text);
export const argumentsCell = (job) => h("span", { class: "params", title: formatArguments(job.params) }, formatArguments(job.params) || "–");

// Return a chart of the last hour, with one bar per minute and the newest on the right.
// `minutes` is a flat list of pairs of counts (succeeded, failed), newest first.
export function hourChart(minutes) {
  const bars = Array.from({ length: 60 }, (_, age) => [minutes[2 * age] ?? 0, minutes[2 * age + 1] ?? 0, age]).reverse();
  const max = Math.max(1, ...bars.map(([succeeded, failed]) => succeeded + failed));
  const total = (index) => formatCount(bars.reduce((sum, bar) => sum + bar[index], 0));
  return h("figure", { class: "panel chart" },
    h("figcaption", {}, "Last hour",
      h("span", { class: "key" }, `${total(0)} succeeded`), h("span", { class: "key failed" }, `${total(1)} failed`)),
    h("div", { class: "hour", role: "img", "aria-label": `${total(0)} succeeded and ${total(1)} failed in the last hour` },
      bars.map(([succeeded, failed, age]) =>
        h("span", { title: `${age ? `${age} min ago` : "This minute"}: ${formatCount(succeeded)} succeeded, ${formatCount(failed)} failed` },
          h("i", { class: "failed", share: failed / max }), h("i", { share: succeeded / max })))));
}

// Show the progress that a running job has reported. There is a bar only if the job reported a total.
export function progressBar(progress) {
  if (!progress) return null;
  const { done, total, text } = progress;
  return h("span", { class: "progress" },
    total ? h("span", { class: "load", share: Math.max(0, Math.min(1, done / total)) }, h("i", {}), `${formatCount(done)}/${formatCount(total)}`)
      : done ? formatCount(done) : null,
    text ? h("span", { class: "muted" }, text) : null);
}

// Return links to the first and the next page of a list, or null if it has only one page.
export function pagination(data, route, rowCount) {
  if (!data.more && !route.query.after) return null;
  const pageUrl = (after) => `#/${route.name}?${new URLSearchParams({ ...route.query, after })}`;
  return h("p", { class: "pages" },
    route.query.after ? h("a", { href: pageUrl("") }, "First page") : null,
    h("span", {}, `${formatCount(rowCount)} of ${formatCount(data.total)}`),
    data.more ? h("a", { href: pageUrl(data.more) }, "Next page") : null);
}

const FILTERS = { task: ["Task", "Filter by task name"], text: ["Text", "Filter by text in the arguments or the error"] };

// Return the filter fields of a job list. The filter applies when the user presses Enter or leaves a changed field.
export function filterForm(route) {
  const apply = (event) => {
    event.preventDefault();
    const { task, text } = (event.currentTarget.form ?? event.currentTarget).elements;
    const query = new URLSearchParams({ ...route.query, task: task.value.trim(), text: text.value.trim(), after: "" });
    location.hash = `#/${route.name}?${query}`;
  };
  return h("form", { class: "filter", role: "search", onsubmit: apply }, Object.entries(FILTERS).map(([name, [label, description]]) =>
    h("input", {
      name, type: "search", placeholder: label, "aria-label": description, title: description, autocomplete: "off", spellcheck: "false",
      value: route.query[name] ?? "", onchange: apply,
    })), h("button", { hidden: true }, "Search"));
}
