// The Tasks screen and the detail screen of one task, with the dialogs to enqueue a job and to pause a task.

import { actionHandler, runAction } from "./actions.js";
import { get } from "./api.js";
import { badge, button, emptyState, hourChart, table, tile, title, unreachableNote } from "./components.js";
import { field, formDialog } from "./dialogs.js";
import { h } from "./dom.js";
import { formatArguments, formatCount, formatDuration, formatRate, pluralize } from "./format.js";
import { refresh } from "./polling.js";

let nameFilter = "";
let previousSample = null; // {atMs, succeeded}, where `succeeded` maps a task name to its counter.
let rates = new Map(); // Successful jobs per second, by task name.

function updateRates(data) {
  const atMs = Date.parse(data.now);
  if (previousSample && atMs - previousSample.atMs < 1500) return;
  const seconds = previousSample ? (atMs - previousSample.atMs) / 1000 : 0;
  rates = new Map(data.tasks.map((task) => {
    const increase = (task.counts.succeeded ?? 0) - (previousSample?.succeeded.get(task.name) ?? Infinity);
    return [task.name, seconds && seconds < 10 && increase >= 0 ? increase / seconds : null];
  }));
  previousSample = { atMs, succeeded: new Map(data.tasks.map((task) => [task.name, task.counts.succeeded ?? 0])) };
}

function readArguments(form) {
  const params = {};
  for (const [key, text] of new FormData(form)) {
    if (key.startsWith("param:") && text) params[key.slice("param:".length)] = text;
    else if (key === "lines") {
      for (const line of text.split("\n").filter((line) => line.trim())) {
        const [name, ...rest] = line.split("=");
        if (!rest.length) throw new Error(`"${line}" is not name=value`);
        params[name.trim()] = rest.join("=").trim();
      }
    }
  }
  return params;
}

// Show one field per parameter, or a text area if the dashboard's process does not have the task's definition.
async function openEnqueueDialog(name) {
  const { params, description } = await get("task", { name });
  const fields = params?.map((param) =>
    field(`param:${param.name}`, param.name, param.hint, { placeholder: param.default ?? "", required: param.default === null }));
  const textArea = h("label", { class: "field" }, h("span", {}, "Arguments", h("small", {}, "one per line, such as to=ann@example.com")),
    h("textarea", { name: "lines", rows: 4, spellcheck: "false" }));
  const content = h("div", {}, description ? h("p", { class: "muted" }, description) : null,
    params && !fields.length ? h("p", { class: "muted" }, "This task takes no arguments.") : null, fields ?? textArea);
  formDialog(`Enqueue ${name}`, content, "Enqueue", "main", (form) =>
    runAction("enqueue", { task: name, params: readArguments(form) }, (id) => `Enqueued as ${id}`));
}

function openPauseDialog(name) {
  const content = h("div", {},
    h("p", {}, "New jobs are accepted but do not start. Running jobs continue."),
    field("minutes", "Minutes", "leave empty to pause until resumed", { type: "number", min: 1, inputmode: "numeric" }));
  const describe = (unreachable) => (unreachable.length ? `Paused, but no reply from ${unreachable.join(", ")}` : `${name} is paused.`);
  formDialog(`Pause ${name}?`, content, "Pause", "main", (form) =>
    runAction("pause", { task: name, minutes: Number(form.elements.minutes.value) || null }, describe));
}

const pauseBadges = (task) => task.pauses.map((pause) => badge("suspect", `paused ${formatArguments(pause.where)}`));

const availabilityCell = (task) => (task.pauses.length ? pauseBadges(task)
  : task.members ? h("span", { class: "muted" }, pluralize(task.members, "member")) : badge("dead", "no member"));

const formatP95 = (task) => (task.most_ms ? `p95 ${formatDuration(task.most_ms)}` : null);

const actionButtons = ({ name, pauses }) => [
  button("Enqueue", () => openEnqueueDialog(name)),
  pauses.length ? button("Resume", actionHandler("resume", { task: name }, () => `${name} was resumed.`))
    : button("Pause", () => openPauseDialog(name)),
];

export const tasks = {
  load: () => get("tasks"),
  draw(data) {
    updateRates(data);
    const matching = data.tasks.filter((task) => task.name.toLowerCase().includes(nameFilter.toLowerCase()));
    return [
      title("Tasks", h("span", { class: "muted" }, formatCount(data.tasks.length)), h("span", { class: "filter" }, h("input", {
        type: "search", placeholder: "Task", "aria-label": "Filter by task name", autocomplete: "off", value: nameFilter,
        oninput: (event) => { nameFilter = event.target.value; refresh(); },
      }))),
      unreachableNote(data),
      matching.length ? table([
        ["Task", (task) => h("a", { href: `#/task?name=${encodeURIComponent(task.name)}` }, task.name), "main"],
        ["Runs on", availabilityCell],
        ["Per second", (task) => formatRate(rates.get(task.name)), "number"],
        ["Succeeded", (task) => formatCount(task.counts.succeeded ?? 0), "number"],
        ["Failed", (task) => (task.counts.dead
          ? h("a", { class: "bad", href: `#/failed?task=${encodeURIComponent(task.name)}` }, formatCount(task.counts.dead)) : "0"), "number"],
        ["Retried", (task) => formatCount(task.counts.retried ?? 0), "number"],
        ["Mean duration", (task) => h("span", { title: formatP95(task) }, formatDuration(task.mean_ms)), "number"],
        ["", (task) => (data.visitor.may_act ? actionButtons(task) : null), "actions"],
      ], matching, (task) => task.name)
        : emptyState("No tasks", nameFilter ? `No task name contains "${nameFilter}".` : "No member of this cluster defines a task."),
    ];
  },
};

const OPTION_FORMATTERS = {
  retries: (count) => pluralize(count, "retry", "retries"),
  timeout: (seconds) => (seconds === null ? "no timeout" : `timeout ${formatDuration(seconds * 1000)}`),
  priority: (priority) => (priority ? `priority ${priority}` : null),
  scope: (scope) => (scope === "all" ? "runs on all members" : null),
};

// Each bucket is [upper bound in ms, count]. The last bucket has no bound. Empty buckets at both ends are omitted.
function durationHistogram(buckets) {
  const max = Math.max(1, ...buckets.map(([, count]) => count));
  const first = buckets.findIndex(([, count]) => count);
  const last = buckets.findLastIndex(([, count]) => count);
  if (first < 0) return h("p", { class: "muted" }, "No run has finished yet.");
  return h("dl", { class: "bars" }, buckets.slice(first, last + 1).map(([boundMs, count]) => [
    h("dt", {}, boundMs ? `up to ${formatDuration(boundMs)}` : "longer"),
    h("dd", {}, h("i", { share: count / max }), formatCount(count)),
  ]));
}

export const task = {
  load: (route) => get("task", { name: route.query.name ?? "" }),
  draw(data) {
    const { name, counts } = data;
    const screenUrl = (screen, query) => `#/${screen}?${new URLSearchParams({ task: name, ...query })}`;
    const options = Object.entries(data.options).map(([option, value]) => OPTION_FORMATTERS[option](value)).filter(Boolean);
    return [
      h("div", { class: "title" }, h("h1", {}, name), pauseBadges(data),
        h("span", { class: "buttons" }, data.visitor.may_act ? actionButtons(data) : null)),
      data.description ? h("p", {}, data.description) : null,
      options.length ? h("p", { class: "muted" }, options.join(" · ")) : null,
      unreachableNote(data),
      h("div", { class: "tiles four" },
        tile("Succeeded", formatCount(counts.succeeded ?? 0), "since the members started"),
        tile("Failed", formatCount(counts.dead ?? 0), `${formatCount(counts.retried ?? 0)} retried`, screenUrl("failed"), counts.dead ? "bad" : ""),
        tile("Mean duration", formatDuration(data.mean_ms), formatP95(data)),
        tile("Succeeded last minute", formatCount(data.minutes[2] ?? 0), "view jobs", screenUrl("jobs", { queue: "" }))),
      hourChart(data.minutes),
      h("div", { class: "halves" },
        h("section", { class: "panel pad" }, h("h2", {}, "Run duration"), durationHistogram(data.spans)),
        h("section", { class: "panel pad" }, h("h2", {}, "Runs by member"), data.members.length
          ? h("dl", {}, data.members.map((member) => [h("dt", {}, member.name), h("dd", {}, pluralize(member.runs, "run"))]))
          : h("p", { class: "muted" }, "No member defines this task, so its jobs wait."))),
    ];
  },
};
