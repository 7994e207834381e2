// The dialog that cancels all waiting jobs that match a filter.
//
// The server selects the jobs once, and the page sends their ids back in parts. So only the counted jobs are cancelled,
// and no request is long or depends on the process that has served the previous one.

import { notify } from "./actions.js";
import { get, post } from "./api.js";
import { unreachableNote, usageBar } from "./components.js";
import { formDialog } from "./dialogs.js";
import { h } from "./dom.js";
import { formatCount, formatTime, pluralize } from "./format.js";
import { describeFilter, jobFilter } from "./job-list.js";
import { refresh } from "./polling.js";

const PART_COUNT = 500;
const SELECTION_TIMEOUT_MS = 300_000;

let isSelecting = false;

export async function confirmCancelAll(query, tabLabel) {
  if (isSelecting) return;
  isSelecting = true;
  const slowNotice = setTimeout(() => notify("Counting the jobs…"), 500);
  try {
    const selection = await get("waiting-ids", { stage: query.stage, ...jobFilter(query) }, SELECTION_TIMEOUT_MS);
    if (selection.ids.length) showDialog(selection, [tabLabel, describeFilter(query)].filter(Boolean).join(" · "));
    else notify(`None of these jobs can be cancelled together.${stepsText(selection)}${silentText(selection)}`, "bad");
  } catch (error) {
    notify(error.message, "bad");
  }
  clearTimeout(slowNotice);
  isSelecting = false;
}

const silentText = ({ silent }) => (silent.length ? ` No reply from ${silent.join(", ")}, which may have more.` : "");
const stepsText = ({ step_count: count }) =>
  (count ? ` This leaves out ${pluralize(count, "matching workflow step")}: cancel the workflow instead.` : "");

function showDialog(selection, scope) {
  const { ids, last_at: lastAt, now } = selection;
  const progress = h("p", { class: "progress", role: "status" });
  let [sent, handled, cancelled, unknown] = [0, 0, 0, 0]; // After an error, submitting again continues from here.
  const cancelParts = async (form) => {
    while (handled < ids.length && form.isConnected) { // Closing the dialog stops after the current part.
      progress.replaceChildren(usageBar(handled, ids.length, "jobs handled"));
      const part = ids.slice(handled, handled + PART_COUNT);
      const isRepeated = sent > handled;
      sent = handled + part.length;
      const { done } = await post("api/cancel-waiting", { ids: part });
      cancelled += done;
      if (isRepeated) unknown += part.length - done; // The request that has failed may have cancelled these jobs.
      handled += part.length;
    }
    const sparedCount = handled - cancelled - unknown;
    const spared = sparedCount ? ` ${formatCount(sparedCount)} had started, finished or changed.` : "";
    const doubt = unknown ? ` The request that failed may have cancelled ${formatCount(unknown)} more.` : "";
    const stopped = handled < ids.length ? ` Stopped with ${formatCount(ids.length - handled)} left.` : "";
    notify(`${pluralize(cancelled, "job")} cancelled.${doubt}${spared}${stopped}${silentText(selection)}`, selection.silent.length ? "bad" : undefined);
    refresh();
  };
  formDialog(`Cancel ${pluralize(ids.length, "job")}?`, [
    h("p", {}, h("b", {}, scope)),
    h("p", {}, `This cancels the jobs that were enqueued until ${formatTime(lastAt, now)}, and cannot be undone. `,
      "Later jobs, jobs that get new arguments, jobs that a worker has received, held jobs and periodic tasks are not affected.",
      stepsText(selection)),
    unreachableNote(selection),
    progress,
  ], "Cancel jobs", "danger", cancelParts, "Close");
}
