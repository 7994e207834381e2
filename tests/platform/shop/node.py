"""Build the node of a server process, with the tasks of all features."""

import importlib
import os
import pkgutil

import zhero

from . import breakages, features
from .recording import begin_process

OTHER_SLOTS = 8


def make_node():
    name = begin_process()
    breakages.apply()
    tasks = []
    for found in pkgutil.iter_modules(features.__path__):
        module = importlib.import_module(f"{features.__name__}.{found.name}")
        tasks += [value for value in vars(module).values() if isinstance(value, zhero.Task)]
    return zhero.Node(tasks=tasks, name=name, **slot_settings())


def slot_settings():
    """Return the setting `queues`, unless the instance runs no jobs."""
    from .features.queues import VIDEO_SLOTS  # The breakages must be applied before tasks are defined.

    if "ZHERO_WORKERS" in os.environ:
        return {}
    return {"queues": {"*": OTHER_SLOTS, "video": VIDEO_SLOTS}}
