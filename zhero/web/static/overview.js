// The Overview and Members screens.

import { get } from "./api.js";
import { badge, emptyState, pill, table, tile, title, unreachableNote, usageBar } from "./components.js";
import { h } from "./dom.js";
import { formatCount, formatDuration, formatRate, pluralize } from "./format.js";
import { charts, loadTimeline, periodTabs, slowerNotes } from "./timeline.js";

const RATE_WINDOW_MS = 5000;
let samples = []; // Recent values of the success counter, as {atMs, succeeded}.

// Record a sample, and return the successful jobs per second, or null if there are too few samples.
function updateThroughput(data) {
  const atMs = Date.parse(data.now);
  const { succeeded } = data.totals;
  // The total decreases when a member leaves, because its counters leave with it. Drop the samples from before that.
  samples = samples.filter((sample) => sample.succeeded <= succeeded);
  // A busy cluster is polled less often than once in the window, so the newest sample always stays.
  samples = samples.filter((sample) => atMs - sample.atMs <= RATE_WINDOW_MS || sample === samples.at(-1));
  samples.push({ atMs, succeeded });
  return samples.length > 1 ? (succeeded - samples[0].succeeded) / ((atMs - samples[0].atMs) / 1000) : null;
}

// Return the screen that has the details of a problem.
function problemLink({ kind, subject }) {
  if (kind === "missing_task") return `#/jobs?task=${encodeURIComponent(subject)}`;
  return { held_jobs: "#/jobs", unserved_queue: "#/queues", mixed_definitions: "#/tasks", lagging_node: "#/running" }[kind] ?? "#/members";
}

// Yield [class name, text, link] for each condition that needs attention.
function* warnings(data) {
  for (const problem of data.problems) yield [problem.severity === "error" ? "bad" : "wait", problem.text, problemLink(problem)];
  for (const pause of data.pauses) yield ["wait", `${pause} is paused: its jobs wait.`, "#/tasks"];
  for (const pause of data.scoped_pauses) yield ["wait", `${pause} is paused: its jobs wait.`, "#/jobs"];
  for (const queue of data.paused_queues) yield ["wait", `The queue ${queue} is paused: its jobs wait.`, "#/queues"];
}

const nameCell = (member) => [
  h("b", {}, member.name),
  member.owner ? h("span", { class: "pill", title: "The elected leader, which manages the schedules and the limits" }, "owner") : null,
];

const loadCell = (member) => usageBar(member.busy, member.slots, "Assigned jobs / worker slots");

// Return a badge if the member is lagging or has no majority, and otherwise null.
const problemBadge = (member) => (member.lagging ? pill("wait", "lagging") : member.fenced ? pill("bad", "no majority") : null);

function outboxTile({ name, rows, oldest_ms: oldestMs }) {
  const detail = rows === null ? "unknown" : rows ? `oldest ${formatDuration(oldestMs)}` : "empty";
  return tile(name === "default" ? "Outbox" : `Outbox ${name}`, rows === null ? "–" : formatCount(rows), detail);
}

export const overview = {
  load: (route) => Promise.all([get("overview", { minutes: "no" }), loadTimeline(route)]),
  draw([data, timeline], route) {
    const throughput = updateThroughput(data);
    const active = data.members.filter((member) => member.standing === "alive" || member.standing === "suspect");
    const slots = active.reduce((sum, member) => sum + member.slots, 0);
    const { running, waiting, scheduled, retrying, suspended, held, failed } = data.stages;
    return [
      title("Overview", h("span", { class: "muted" }, data.cluster)),
      [...warnings(data)].map(([className, text, href]) => h("a", { class: `note ${className}`, href }, text)),
      slowerNotes(timeline, route),
      h("div", { class: "tiles", key: "tiles" },
        tile("Jobs per second", formatRate(throughput), `${formatCount(data.totals.succeeded)} succeeded${data.totals.expired ? `, ${formatCount(data.totals.expired)} expired` : ""}`),
        tile("Running", formatCount(running), pluralize(slots, "worker slot"), "#/running"),
        tile("Waiting", formatCount(waiting), held ? `and ${formatCount(held)} held` : data.waits_ms > 1000 ? `oldest ${formatDuration(data.waits_ms)}` : "", "#/jobs"),
        tile("Scheduled", formatCount(scheduled), suspended ? `and ${formatCount(suspended)} suspended` : "", "#/jobs?stage=scheduled"),
        tile("Retrying", formatCount(retrying), "", "#/jobs?stage=retrying"),
        tile("Failed", formatCount(failed), failed ? "needs attention" : "none", "#/failed", failed ? "bad" : ""),
        data.outboxes.map(outboxTile)),
      periodTabs(route),
      charts(timeline),
      h("h2", {}, "Members"),
      table([
        ["Name", nameCell, "main"],
        ["State", (member) => problemBadge(member) ?? (member.answered ? badge(member.standing) : pill("wait", "no reply"))],
        ["Load", loadCell],
      ], active, (member) => member.id),
    ];
  },
};

export const members = {
  load: () => get("members"),
  draw(data) {
    if (!data.members.length) return [title("Members"), emptyState("No members", "Start a node with zhero run.")];
    const aliveCount = data.members.filter((member) => member.standing === "alive").length;
    return [
      title("Members", h("span", { class: "muted" }, `${pluralize(aliveCount, "member")} alive`)),
      unreachableNote(data),
      table([
        ["Name", nameCell, "main"],
        ["State", (member) => problemBadge(member) ?? badge(member.standing)],
        ["Load", loadCell],
        ["Queues", (member) => Object.entries(member.queues).map(([name, slots]) => `${name === "*" ? "any" : name}: ${slots}`).join(", ") || "–"],
        ["Tasks", (member) => formatCount(member.tasks), "number"],
        ["Under-replicated", (member) => formatCount(member.degraded), "number"],
        ["Last seen", (member) => (member.silent_ms ? `${formatDuration(member.silent_ms)} ago` : "now"), "number"],
        ["Address", (member) => h("code", {}, member.endpoint.replace("tcp://", ""))],
        ["PID", (member) => member.pid, "number"],
        ["Version", (member) => member.version],
      ], data.members, (member) => member.id),
    ];
  },
};
