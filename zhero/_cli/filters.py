"""The filter by task, queue, tags and arguments that the options of a command describe."""

import argparse

from zhero._api.tasks.selections import Filter


def filter_of(args: argparse.Namespace, task: str | None) -> Filter:
    """Return the filter of `--queue`, `--tag` and `--param`. The task's annotations convert the arguments later."""
    return Filter(task, args.queue, dict(args.tags) or None, dict(args.params) or None)
