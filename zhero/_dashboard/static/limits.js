// The table of limits, the Overrides screen, and the dialogs that set and reset an override.

import { actionHandler, runAction } from "./actions.js";
import { get } from "./api.js";
import { button, emptyState, pill, screenUrl, table, timeUntil, title, unreachableNote, usageBar } from "./components.js";
import { field, formDialog } from "./dialogs.js";
import { h } from "./dom.js";
import { formatCount, formatValue, pluralize } from "./format.js";
import { filterForm } from "./job-list.js";

const describeValues = ({ max_running: running, rate, burst }) =>
  [running ? `${formatCount(running)} at a time` : null, rate, burst ? `burst ${formatCount(burst)}` : null].filter(Boolean).join(", ");

const describeLimit = (limit) => [
  limit.in_order ? "in order" : null,
  describeValues(limit.in_order ? { ...limit, max_running: null } : limit),
  limit.by ? `for each ${limit.by}` : null,
  limit.per === "cluster" ? null : `on each ${limit.per}`,
].filter(Boolean).join(", ");

const describeCode = (declared) => (declared ? describeValues(declared) || "no limit" : pill("wait", "no task has this limit"));

const overrideText = ({ values, until }, now) =>
  [pill("run", describeValues(values)), h("small", { class: "muted" }, until ? ["ends ", timeUntil(until, now)] : "until reset")];

// A limit for each key, host or node has no overall maximum.
const limitUsage = (limit) => (limit.max_running && !limit.by && limit.per === "cluster"
  ? usageBar(limit.running, limit.max_running, "Running jobs / limit") : formatCount(limit.running));

// `target` is {name}, with `key_id` for a listed key. `current` is the override to replace. `by` adds a field for a key.
export function openLimitDialog(target, heading, current, by) {
  const values = current?.values ?? {};
  const count = { type: "number", min: 1, inputmode: "numeric" };
  // The call replaces the whole override, so a change must not remove its end unnoticed.
  const minutes = current?.until ? Math.max(1, Math.ceil((new Date(current.until) - new Date(current.now)) / 60_000)) : null;
  const content = h("div", {},
    h("p", {}, "Waiting jobs follow the new values at once. Running jobs continue. An empty field overrides nothing."),
    by ? field("key", "Key", `a value of ${by}`, { required: true }) : null,
    field("running", "Jobs at a time", null, { ...count, value: values.max_running }),
    field("rate", "Rate", "such as 10/s or 100/min", { value: values.rate }),
    field("burst", "Burst", "jobs that may start together", { ...count, value: values.burst }),
    field("minutes", "Minutes", "leave empty to keep it until it is reset", { ...count, value: minutes }));
  const describe = (silent) => (silent.length ? `The override is set, but no reply from ${silent.join(", ")}` : "The override is set.");
  formDialog(heading, content, "Set override", "main", ({ elements }) => runAction("set-limit", {
    ...target,
    ...(by && { key: elements.key.value }),
    ...Object.fromEntries(["running", "burst", "minutes"].map((name) => [name, Number(elements[name].value) || null])),
    rate: elements.rate.value.trim() || null,
  }, describe));
}

const describeReset = (isReset) => (isReset ? "The override was removed." : "There was no such override.");

const changeButtons = (target, label, current, now) => [
  button("Change", () => openLimitDialog(target, `Override ${label}`, current && { ...current, now })),
  current ? button("Reset", actionHandler("reset-limit", target, describeReset)) : null,
];

// A sensitive key is not listed, so the user must type it.
const openResetDialog = ({ name }) => formDialog(`Reset a key of ${name}`, h("div", {}, field("key", "Key", null, { required: true })),
  "Reset", "main", ({ elements }) => runAction("reset-limit", { name, key: elements.key.value }, describeReset));

function overrideCell(limit, now) {
  const keys = limit.key_overrides
    ? h("a", { class: "link", href: screenUrl("overrides", { name: limit.name }) }, pluralize(limit.key_overrides, "key")) : null;
  return limit.override || keys ? [limit.override && overrideText(limit.override, now), keys] : "–";
}

export const limitsTable = (limits, { now, visitor }) => table([
  ["Limit", (limit) => h("a", { href: screenUrl("overrides", { name: limit.name }) }, limit.name), "main"],
  ["Allows", (limit) => [describeLimit(limit), limit.override && h("small", { class: "muted" }, "in the code: ", describeCode(limit.declared))], "wide"],
  ["Override", (limit) => overrideCell(limit, now)],
  ["Tasks", (limit) => limit.tasks.map((task, index) => [index ? ", " : null, h("a", { class: "link", href: screenUrl("jobs", { task }) }, task)]), "wide"],
  ["Running", limitUsage],
  ["Waiting", (limit) => formatCount(limit.waiting), "number"],
  ["Next permit", (limit) => (limit.opens_at ? timeUntil(limit.opens_at, now) : "–"), "number"],
  ["", (limit) => (visitor.may_act ? changeButtons({ name: limit.name }, limit.name, limit.override, now) : null), "actions"],
], limits, (limit) => limit.name, "Limits");

// Quotes show the spaces around a key.
const formatKey = (key) => (typeof key === "string" && key !== key.trim() ? JSON.stringify(key) : formatValue(key));

const isHidden = (override) => override.has_key && !override.key_id;

function overrideButtons(override, now) {
  if (isHidden(override)) return button("Reset…", () => openResetDialog(override));
  const label = override.has_key ? `${override.name} for ${formatKey(override.key)}` : override.name;
  const [change, reset] = changeButtons({ name: override.name, key_id: override.key_id }, label, override, now);
  return [override.declared ? change : null, reset];
}

// The limit of one key, or a limit without keys, has a maximum.
function overrideUsage(override, limit) {
  const hasMaximum = override.effective?.max_running && (limit ? limit.per === "cluster" && (override.has_key || !limit.by) : false);
  return hasMaximum ? usageBar(override.running, override.effective.max_running, "Running jobs / limit") : formatCount(override.running);
}

function pages(data, route) {
  if (!data.more && !route.query.after) return null;
  const pageUrl = (after) => screenUrl(route.name, { ...route.query, after });
  return h("p", { class: "pages" },
    route.query.after ? h("a", { href: pageUrl(null) }, "First page") : null,
    h("span", {}, `${formatCount(data.overrides.length)} of ${formatCount(data.total)}`),
    data.more ? h("a", { href: pageUrl(data.more) }, "Next page") : null);
}

export const overrides = {
  load: ({ query }) => get("overrides", { name: query.name ?? "", key: query.key ?? "", after: query.after ?? "" }),
  draw(data, route) {
    const { limit, now, visitor } = data;
    const { name, key } = route.query;
    const rows = data.overrides.map((override, index) => ({ ...override, index }));
    // A search would put a sensitive key into the address, and so into the web server's log.
    const isSearchable = key || (rows.some((row) => row.has_key) && name && !rows.some(isHidden));
    return [
      title(name ? `Overrides of ${name}` : "Overrides of limits", h("span", { class: "muted" }, formatCount(data.total)),
        isSearchable ? filterForm(route, ["key"]) : null,
        limit?.by && visitor.may_act ? h("span", { class: "buttons" },
          button("Override a key", () => openLimitDialog({ name }, `Override a key of ${name}`, null, limit.by), "main")) : null),
      unreachableNote(data),
      limit ? [limitsTable([limit], data), h("h2", {}, "Overrides")] : null,
      rows.length ? table([
        ...(name ? [] : [["Limit", (row) => h("a", { href: screenUrl("overrides", { name: row.name }) }, row.name), "main"]]),
        ["Key", (row) => (row.has_key ? h("b", {}, formatKey(row.key)) : h("span", { class: "muted" }, "whole limit")), "main"],
        ["Allows", (row) => (row.effective ? describeValues(row.effective) : "–")],
        ["In the code", (row) => describeCode(row.declared)],
        ["Override", (row) => overrideText(row, now)],
        ["Running", (row) => overrideUsage(row, limit)],
        ["Waiting", (row) => formatCount(row.waiting), "number"],
        ["", (row) => (visitor.may_act ? overrideButtons(row, now) : null), "actions"],
      ], rows, (row) => `${row.name} ${isHidden(row) ? `#${row.index}` : row.key_id}`, "Overrides")
        : emptyState("No overrides", data.problem || (key ? "This key has no override of its own." : "Jobs follow the values in the code.")),
      pages(data, route),
    ];
  },
};
