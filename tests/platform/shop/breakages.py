"""Faults that `SHOP_BREAK` patches into zhero, to show that a real run of the checker finds them."""

import os

import zhero


def _wrap_enqueue(wrapper):
    enqueue = zhero.Node.enqueue
    zhero.Node.enqueue = lambda node, task, params, **options: wrapper(enqueue, node, task, params, options)


def _ignore_options(ignored):
    task = zhero.task

    def without_options(function=None, **options):
        remaining = {name: value for name, value in options.items() if name not in ignored}
        return task(**remaining) if function is None else task(function, **remaining)

    zhero.task = without_options


def lose_jobs():
    """Confirm delayed jobs, then drop them."""

    async def wrapper(enqueue, node, task, params, options):
        job = await enqueue(node, task, params, **options)
        if task.name == "delayed":
            await job.cancel()
        return job

    _wrap_enqueue(wrapper)


def ignore_ids():
    """Treat a job with a known id as a new job."""
    _wrap_enqueue(lambda enqueue, node, task, params, options: enqueue(node, task, params, **options | {"id": None}))


def ignore_limits():
    """Define every task without its limits and without retries."""
    _ignore_options(("max_running", "rate", "in_order", "limits", "retries"))


def ignore_routing():
    """Define every task without its queue, its deadline and its failure handler."""
    _ignore_options(("queue", "expires", "on_failure"))


def lose_messages():
    """Confirm the last message of each cart without sending it."""
    send = zhero.Message.send

    async def lose_last(message, job_id, value, **options):
        return value.endswith(".last") or await send(message, job_id, value, **options)

    zhero.Message.send = lose_last


def skip_drain():
    """Exit at once when the node is asked to stop."""
    zhero.Node.aclose = zhero.Node.stop = lambda *args, **kwargs: os._exit(0)


BREAKAGES = {
    breakage.__name__: breakage
    for breakage in (lose_jobs, lose_messages, ignore_ids, ignore_limits, ignore_routing, skip_drain)
}


def apply():
    for name in filter(None, os.environ.get("SHOP_BREAK", "").split(",")):
        BREAKAGES[name]()
