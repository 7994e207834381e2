// Merge many parallel steps of one task, such as those that a loop has added, into one step that looks like a map.

const SEPARATE_STEPS = 4;
const LISTED_STEPS = 10;
// A merged step has the first of these states that one of its steps has.
const STATE_ORDER = ["failed", "running", "retrying", "waiting", "suspended", "scheduled", "cancelled", "skipped", "succeeded"];

const distinct = (items) => [...new Set(items)];

// Group the steps that have the same task and whose dependencies are in the same groups. A step comes after those that
// it needs, unless they are missing because the history has dropped them.
function parallelGroups(steps) {
  const bySignature = new Map();
  const byNumber = new Map();
  for (const step of steps) {
    const needs = distinct(step.needs.map((number) => byNumber.get(number)?.[0].number)).sort();
    const signature = JSON.stringify([step.name, step.is_cleanup, needs]);
    if (!bySignature.has(signature)) bySignature.set(signature, []);
    bySignature.get(signature).push(step);
    byNumber.set(step.number, bySignature.get(signature));
  }
  return [...bySignature.values()];
}

function merge(steps) {
  const ordered = [...steps].sort((a, b) => STATE_ORDER.indexOf(a.state) - STATE_ORDER.indexOf(b.state));
  const counts = {};
  for (const step of ordered) {
    const parts = Object.keys(step.counts).length ? step.counts : { [step.state]: 1 };
    for (const [state, count] of Object.entries(parts)) counts[state] = (counts[state] ?? 0) + count;
  }
  const isFinished = steps.every((step) => step.duration_ms !== null);
  return {
    ...ordered[0], number: steps[0].number, needs: steps.flatMap((step) => step.needs), counts, elements: ordered.slice(0, LISTED_STEPS),
    duration_ms: isFinished ? Math.max(...steps.map((step) => step.duration_ms)) : null,
  };
}

// Return the steps to show. Their `needs` refer only to steps in the result.
export function collapseParallelSteps(steps) {
  const parts = parallelGroups(steps).flatMap((group) => (group.length > SEPARATE_STEPS ? [group] : group.map((step) => [step])));
  const shownAs = new Map(parts.flatMap((part) => part.map((step) => [step.number, part[0].number])));
  return parts.map((part) => (part.length > 1 ? merge(part) : part[0]))
    .map((step) => ({ ...step, needs: distinct(step.needs.filter((number) => shownAs.has(number)).map((number) => shownAs.get(number))) }));
}
