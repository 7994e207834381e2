// The Queues screen: the slots and the backlog of each named queue, and the usage of each limit.

import { get } from "./api.js";
import { badge, emptyState, pill, screenUrl, table, title, unreachableNote, usageBar } from "./components.js";
import { h } from "./dom.js";
import { formatCount, formatDuration, pluralize } from "./format.js";
import { limitsTable } from "./limits.js";
import { pauseButton } from "./pausing.js";

const countLink = (count, screen, query) => (count ? h("a", { class: "link", href: screenUrl(screen, query) }, formatCount(count)) : "0");

const waitingCell = ({ name, waiting, blocked }) => [
  countLink(waiting, "jobs", { queue: name }),
  blocked ? h("small", { class: "muted" }, "and ", countLink(blocked, "jobs", { queue: name }), " held or behind other steps") : null,
];

function queueState({ is_paused, is_unserved, nodes }) {
  if (is_paused) return badge("paused");
  if (is_unserved || !nodes.length) return pill(is_unserved ? "bad" : "wait", "no member");
  return h("span", { class: "muted", title: nodes.join(", ") }, pluralize(nodes.length, "member"));
}

export const queues = {
  load: () => get("queues"),
  draw(data) {
    return [
      title("Queues and limits"),
      unreachableNote(data),
      table([
        ["Queue", (queue) => h("a", { href: screenUrl("history", { queue: queue.name }) }, queue.name), "main"],
        ["Runs on", queueState],
        ["Slots", (queue) => usageBar(queue.busy, queue.slots, "Slots in use / slots")],
        ["Running", (queue) => countLink(queue.running, "running", { queue: queue.name }), "number"],
        ["Waiting", waitingCell, "number"],
        ["Longest wait", (queue) => formatDuration(queue.waits_ms || null), "number"],
        ["", (queue) => (data.visitor.may_act ? pauseButton({ queue: queue.name }, queue.name, queue.is_paused) : null), "actions"],
      ], data.queues, (queue) => queue.name, "Queues"),
      h("h2", {}, "Limits"),
      data.limits.length ? limitsTable(data.limits, data)
        : emptyState("No limits", "Concurrency limits and rate limits that you define with ", h("code", {}, "zhero.Limit"), " appear here."),
      data.limit_overrides ? h("p", { class: "pages" }, h("a", { href: screenUrl("overrides") }, `All overrides (${formatCount(data.limit_overrides)})`)) : null,
    ];
  },
};
