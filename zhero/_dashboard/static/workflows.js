// The Workflows screen, and the graph of one workflow.

import { get } from "./api.js";
import { badge, emptyState, jobLink, panel, progressBar, screenUrl, stateStyle, table, tabs, timestamp, title, unreachableNote } from "./components.js";
import { h } from "./dom.js";
import { endingKey, loadOutcomeCounts } from "./finished.js";
import { elapsedMs, formatCount, formatDuration, pluralize } from "./format.js";
import { graph } from "./graph.js";
import { cancelButton, retryButtons } from "./job-actions.js";
import { errorText, pagination, reasonText, stateBadge, taskCell, timeCell, WORKFLOW_TASK } from "./job-list.js";
import { collapseParallelSteps } from "./parallel-steps.js";

const LISTS = [["jobs", "Running"], ["failed", "Failed"], ["history", "Finished"]];

const chosenList = (route) => LISTS.find(([name]) => name === route.query.list)?.[0] ?? "jobs";

export const workflows = {
  readsHistory: (route) => chosenList(route) === "history",
  async load(route) {
    const chosen = chosenList(route);
    const names = [...new Set([chosen, "jobs", "failed"])];
    const finished = await loadOutcomeCounts({ task: WORKFLOW_TASK });
    const lists = await Promise.all(names.map((name) => get(name, { task: WORKFLOW_TASK, after: (name === chosen && route.query.after) || "" })));
    // The count of the history can be older than the list. A list of one page is its own count.
    const isWhole = chosen === "history" && !lists[0].more && !route.query.after;
    return { ...lists[0], totals: { ...Object.fromEntries(names.map((name, index) => [name, lists[index].total])), history: isWhole ? lists[0].jobs.length : finished.all } };
  },
  draw(data, route) {
    return [
      title("Workflows"),
      tabs("State", route, "list", chosenList(route), LISTS.map(([name, label]) => [name, label, data.totals[name]])),
      unreachableNote(data),
      data.jobs.length ? table([
        ["Workflow", taskCell, "main"],
        ["State", stateBadge],
        ["Enqueued", (job) => timeCell(job.enqueued_at, data.now), "number"],
        ["Duration", (job) => formatDuration(elapsedMs(job.enqueued_at, job.ended_at ?? data.now)), "number"],
        ["Details", (job) => (job.error ? errorText(job.error) : progressBar(job.progress)), "wide"],
      ], data.jobs, endingKey) : emptyState("No workflows", "Workflows that you build with ", h("code", {}, "zhero.Flow"), " appear here."),
      pagination(data, route),
    ];
  },
};

const jobCount = (step) => Object.values(step.counts).reduce((sum, count) => sum + count, 0);
const describeCounts = (step) => Object.entries(step.counts).map(([state, count]) => `${formatCount(count)} ${state}`).join(", ");
const shownState = (step) => (step.is_expired ? "expired" : step.state);
const durationMs = (step, now) => step.duration_ms ?? (step.state === "running" ? elapsedMs(step.started_at, now) : null);

// A map is one box, however many jobs it has. Its bar shows the share of each state.
function stepBox(step, now) {
  const count = jobCount(step);
  const duration = durationMs(step, now);
  return h("a", { class: `step ${stateStyle(step.state)}`, href: screenUrl("job", { id: step.id }), title: [step.name, describeCounts(step), step.error].filter(Boolean).join("\n") },
    h("b", {}, step.name),
    h("small", {}, shownState(step), step.is_cleanup ? " · cleanup" : duration === null ? null : ` · ${formatDuration(duration)}`),
    count ? h("span", { class: "shares" }, Object.entries(step.counts).map(([state, part]) => h("i", { class: stateStyle(state), share: part / count })),
      h("span", {}, pluralize(count, "job"))) : null);
}

function stepDetails(step, now) {
  const count = jobCount(step);
  if (!count) return step.reason ? reasonText(step.reason, now) : step.error ? errorText(step.error) : null;
  return h("details", {}, h("summary", {}, describeCounts(step)),
    h("ul", { class: "elements" },
      step.elements.map((element) => h("li", {}, jobLink(element.id), badge(shownState(element)), formatDuration(durationMs(element, now)),
        element.error ? errorText(element.error) : null)),
      count > step.elements.length ? h("li", { class: "muted" }, `and ${pluralize(count - step.elements.length, "more job")}`) : null));
}

// A cleanup step starts after all other steps, so put it behind them, together with the steps that depend on it.
function withCleanupLast(steps) {
  const late = new Set();
  for (const step of steps) if (step.is_cleanup || step.needs.some((number) => late.has(number))) late.add(step.number);
  const early = steps.filter((step) => !late.has(step.number));
  const needed = new Set(early.flatMap((step) => step.needs));
  const last = early.map((step) => step.number).filter((number) => !needed.has(number));
  const afterLast = (step) => (step.needs.some((number) => late.has(number)) ? step : { ...step, needs: [...new Set([...step.needs, ...last])] });
  return [...early, ...steps.filter((step) => late.has(step.number)).map(afterLast)];
}

function actionButtons({ id, name, state, can_retry: canRetry, retry_obstacle: obstacle }) {
  if (canRetry || obstacle) return retryButtons({ id, name: WORKFLOW_TASK, params: { flow: name } }, "main", obstacle);
  return state === "running" ? cancelButton({ id, name: WORKFLOW_TASK }, "danger") : null;
}

export const workflow = {
  readsHistory: () => true,
  load: (route) => get("workflow", { id: route.query.id ?? "" }),
  draw(data) {
    const { workflow, now } = data;
    const steps = withCleanupLast(collapseParallelSteps(workflow.steps));
    const nodes = steps.map((step) => ({ key: step.number, needs: step.needs, content: stepBox(step, now) }));
    return [
      title(workflow.name || "Workflow", badge(workflow.state), h("span", { class: "buttons" }, data.visitor.may_act ? actionButtons(workflow) : null)),
      workflow.retry_obstacle ? h("p", { class: "note wait" }, `It cannot be retried, because ${workflow.retry_obstacle}.`) : null,
      h("p", { class: "muted" }, "Workflow ", jobLink(workflow.id), ", enqueued ", timestamp(workflow.enqueued_at, now),
        workflow.ended_at ? `, finished after ${formatDuration(elapsedMs(workflow.enqueued_at, workflow.ended_at))}` : null),
      unreachableNote(workflow),
      workflow.error ? panel("Error", h("p", { class: "error" }, workflow.error)) : null,
      workflow.is_complete ? null : h("p", { class: "note wait" }, "Some steps are missing, because the history does not have them."),
      steps.length ? h("div", { class: "workflow" }, graph(nodes, "Steps of the workflow"), table([
        ["Step", (step) => jobLink(step.id, step.name), "main"],
        ["State", (step) => badge(shownState(step))],
        ["Duration", (step) => formatDuration(durationMs(step, now)), "number"],
        ["Details", (step) => stepDetails(step, now), "wide"],
      ], steps, (step) => `step ${step.number}`)) : emptyState("No steps", "The history does not have the steps of this workflow."),
    ];
  },
};
