"""Build the node of a server process, with the tasks of all features."""

import importlib
import pkgutil

import zhero

from . import breakages, features
from .recording import begin_process


def make_node():
    name = begin_process()
    breakages.apply()
    tasks = []
    for found in pkgutil.iter_modules(features.__path__):
        module = importlib.import_module(f"{features.__name__}.{found.name}")
        tasks += [value for value in vars(module).values() if isinstance(value, zhero.Task)]
    return zhero.Node(tasks=tasks, name=name)
