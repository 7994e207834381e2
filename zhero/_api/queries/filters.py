"""Checks of the names in a call, so that a misspelled name gets a suggestion and does not look like an empty result."""

from dataclasses import replace

from zhero._model.schema.requests import (
    ActionResult,
    CountJobs,
    JobCounts,
    JobList,
    ListJobs,
    PauseJobs,
    StartTask,
    StopTask,
)
from zhero._model.schema.selectors import Selector
from zhero._model.schema.stored_as_jobs import MESSAGE_TASK
from zhero._model.schema.values import Queue
from zhero._model.views.models import QueueLength
from zhero._runtime.channel import Channel, explain, task_names
from zhero._system.diagnostics.logger import LOG
from zhero._system.diagnostics.spelling import did_you_mean

from .jobs import check_text, parse_stage


async def warn_if_unknown(channel: Channel, task: str) -> None:
    """Warn if no member has the task. This is no error, because jobs can outlive their task."""
    known = await task_names(channel)
    if known and task not in known and task != MESSAGE_TASK:  # Unread messages are failed jobs of that task.
        LOG.warning("! nothing matches task=%r: no member has this task%s", task, did_you_mean(task, known))


async def warn_if_unknown_queue(channel: Channel, queue: str) -> None:
    """Warn if nothing uses a named queue. This is no error, because any enqueue call can start to use it."""
    counts = await channel.ask(CountJobs())
    if isinstance(counts, JobCounts) and queue not in counts.named_queues:
        known = sorted(counts.named_queues)
        hint = did_you_mean(queue, known) or f"; the queues are: {', '.join(known)}"
        LOG.warning("! no task, node or waiting job uses the queue %s%s", queue, hint)


async def queue_length(channel: Channel, queue: str, selector: Selector) -> QueueLength:
    """Count the selected jobs in a queue, or raise `ValueError` if the cluster does not know its name."""
    counted = await channel.request(CountJobs(), JobCounts)
    counts = counted.named_queues
    if not isinstance(queue, str) or queue not in counts:  # pyright: ignore[reportUnnecessaryIsInstance]
        hint = did_you_mean(str(queue), counts)
        raise ValueError(f"there is no queue {queue!r}; expected one of {', '.join(sorted(counts))}{hint}")
    if selector == Selector():
        return QueueLength(counts[queue], counted.unreachable)
    # The stage "waiting" would include the jobs that a worker has, which the count without a filter leaves out.
    call = replace(ListJobs.of(selector._replace(queue=queue)), queue=Queue.GLOBAL.value, limit=1, is_brief=True)
    listed = await channel.request(call, JobList)
    return QueueLength(listed.total, listed.unreachable)


async def listing_call(channel: Channel, selector: Selector, stage: object, text: str) -> ListJobs:
    """Return the call that lists the unfinished jobs with these filters, as `Hub.all_jobs` describes them."""
    check_text(text)
    call = ListJobs.of(selector, text=text, stage=parse_stage(stage))
    if selector.queue:
        await queue_length(channel, selector.queue, Selector())  # This raises if the name seems to be a mistake.
    return call


async def change_task(channel: Channel, call: PauseJobs | StartTask | StopTask) -> ActionResult:
    """Send a call about a task, and return its reply or raise its refusal."""
    if isinstance(answer := await channel.ask(call), ActionResult):
        return answer
    raise await explain(channel, answer)
