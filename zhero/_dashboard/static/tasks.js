// The Tasks screen and the detail screen of one task, with the dialog to enqueue a job.

import { runAction } from "./actions.js";
import { get } from "./api.js";
import { sparkline } from "./chart.js";
import { button, emptyState, panel, pill, screenUrl, table, tile, title, unreachableNote } from "./components.js";
import { field, formDialog } from "./dialogs.js";
import { h } from "./dom.js";
import { formatArguments, formatCount, formatDuration, formatRate, pluralize } from "./format.js";
import { openLimitDialog } from "./limits.js";
import { pauseButton } from "./pausing.js";
import { redraw } from "./polling.js";
import { charts, describeChange, loadTimeline, periodTabs, slowerNotes, taskUrl } from "./timeline.js";

let nameFilter = "";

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
  const { params, description } = await get("task", { name, minutes: "no" });
  const fields = params?.map((param) =>
    field(`param:${param.name}`, param.name, param.hint, { placeholder: param.default ?? "", required: param.default === null }));
  const textArea = h("label", { class: "field" }, h("span", {}, "Arguments", h("small", {}, "one per line, such as to=ann@example.com")),
    h("textarea", { name: "lines", rows: 4, spellcheck: "false" }));
  const content = h("div", {}, description ? h("p", { class: "muted" }, description) : null,
    params && !fields.length ? h("p", { class: "muted" }, "This task takes no arguments.") : null, fields ?? textArea);
  formDialog(`Enqueue ${name}`, content, "Enqueue", "main", (form) =>
    runAction("enqueue", { task: name, params: readArguments(form) }, (id) => `Enqueued as ${id}`));
}

const pauseBadges = (task) => task.pauses.map((pause) => pill("wait", `paused ${formatArguments(pause.where)}`));

const availabilityCell = (task) => (task.pauses.length ? pauseBadges(task)
  : task.members ? h("span", { class: "muted" }, pluralize(task.members, "member")) : pill("bad", "no member"));

// A pause of the whole task is added and lifted by itself, so that the pauses of some of its jobs outlast it.
function actionButtons({ name, pauses }) {
  const whole = pauses.find((pause) => !pause.limit && !Object.keys(pause.where).length);
  return [
    button("Enqueue", () => openEnqueueDialog(name)),
    whole ? pauseButton({ rule: whole.rule }, name, true) : [pauseButton({ task: name }, name, false), pauses.length ? pauseButton({ task: name }, name, true) : null],
  ];
}

// Return the list of the jobs that the timeline has counted. Unlike the Failed screen, it keeps a job that was retried.
const endedUrl = (task, outcome, timeline) => screenUrl("history", { task, outcome, since: timeline.start });

const limitButton = ({ name, override, now }) =>
  button("Limit", () => openLimitDialog({ name: `${name}()` }, `Limit ${name}`, override && { ...override, now }));

const countLink = (count, href, className) => (count ? h("a", { class: className, href }, formatCount(count)) : "0");

function trendCell({ p50_series, slowdown }) {
  if (!p50_series) return null;
  return h("span", { class: "trend", title: slowdown && describeChange(slowdown) },
    sparkline(p50_series), slowdown ? pill("wait", `${formatRate(slowdown.ratio)}× slower`) : null);
}

export const tasks = {
  readsHistory: () => true,
  load: (route) => Promise.all([get("tasks"), loadTimeline(route)]),
  draw([data, timeline], route) {
    const summaries = new Map(Object.entries(timeline.tasks));
    const matching = data.tasks.filter((task) => task.name.toLowerCase().includes(nameFilter.toLowerCase()))
      .map((task) => ({ ...task, ...summaries.get(task.name) }));
    return [
      title("Tasks", h("span", { class: "muted" }, formatCount(data.tasks.length)), h("span", { class: "filter" }, h("input", {
        type: "search", placeholder: "Task", "aria-label": "Filter by task name", autocomplete: "off", value: nameFilter,
        oninput: (event) => { nameFilter = event.target.value; redraw(); },
      }))),
      periodTabs(route),
      unreachableNote(data),
      slowerNotes(timeline, route),
      matching.length ? table([
        ["Task", (task) => h("a", { href: taskUrl(task.name, route) }, task.name), "main"],
        ["Runs on", availabilityCell],
        ["Waiting", (task) => countLink(task.waiting, screenUrl("jobs", { task: task.name })), "number"],
        ["Running", (task) => countLink(task.running, screenUrl("running", { task: task.name })), "number"],
        ["Retrying", (task) => countLink(task.retrying, screenUrl("jobs", { task: task.name, stage: "retrying" }), "wait"), "number"],
        ["Succeeded", (task) => countLink(task.succeeded, endedUrl(task.name, "succeeded", timeline)), "number"],
        ["Failed", (task) => countLink(task.failed, endedUrl(task.name, "failed", timeline), "bad"), "number"],
        ["Wait p95", (task) => formatDuration(task.wait_p95_ms), "number"],
        ["Run p50", (task) => formatDuration(task.p50_ms), "number"],
        ["Run p95", (task) => formatDuration(task.p95_ms), "number"],
        ["Trend", trendCell],
        ["", (task) => (data.visitor.may_act ? actionButtons(task) : null), "actions"],
      ], matching, (task) => task.name)
        : emptyState("No tasks", nameFilter ? `No task name contains "${nameFilter}".` : "No member of this cluster defines a task."),
      matching.length ? h("p", { class: "muted" }, "Succeeded and Failed count what has ended in this period, including jobs that were retried or discarded since.") : null,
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
  readsHistory: () => true,
  load: (route) => Promise.all([get("task", { name: route.query.name ?? "", minutes: "no" }), loadTimeline(route, route.query.name)]),
  draw([data, timeline], route) {
    const { name } = data;
    const { summary } = timeline;
    const options = Object.entries(data.options).map(([option, value]) => OPTION_FORMATTERS[option](value)).filter(Boolean);
    return [
      h("div", { class: "title" }, h("h1", {}, name), pauseBadges(data),
        h("span", { class: "buttons" }, data.visitor.may_act ? [actionButtons(data), limitButton(data)] : null)),
      data.description ? h("p", {}, data.description) : null,
      options.length ? h("p", { class: "muted" }, options.join(" · ")) : null,
      unreachableNote(data),
      data.counts.expired ? h("a", { class: "note wait", href: screenUrl("history", { task: name, outcome: "expired" }) },
        `${pluralize(data.counts.expired, "job has", "jobs have")} expired without starting.`) : null,
      periodTabs(route),
      slowerNotes(timeline, route),
      h("div", { class: "tiles", key: "tiles" },
        tile("Waiting", formatCount(data.waiting), "due now", screenUrl("jobs", { task: name })),
        tile("Running", formatCount(data.running), "now", screenUrl("running", { task: name })),
        tile("Retrying", formatCount(data.retrying), "now", screenUrl("jobs", { task: name, stage: "retrying" })),
        tile("Succeeded", formatCount(summary.succeeded), "in this period", endedUrl(name, "succeeded", timeline)),
        tile("Failed", formatCount(summary.failed), "in this period", endedUrl(name, "failed", timeline), summary.failed ? "bad" : ""),
        tile("Run time p50", formatDuration(summary.p50_ms), `p95 ${formatDuration(summary.p95_ms)}`)),
      charts(timeline),
      h("div", { class: "halves" },
        panel("Run times since the members started", durationHistogram(data.spans)),
        panel("Runs by member", data.members.length
          ? h("dl", {}, data.members.map((member) => [h("dt", {}, member.name), h("dd", {}, pluralize(member.runs, "run"))]))
          : h("p", { class: "muted" }, "No member defines this task, so its jobs wait."))),
    ];
  },
};
