"""Import the program's main module in a child process, to find a task that is defined there.

As in multiprocessing, the module is imported under the name `__mp_main__`. Code under `if __name__ == "__main__"`
therefore does not run.

A program without that guard would start another node in each child process, without end. To prevent this, the import is
stopped at the line that starts a node or client. Tasks that are defined above that line remain usable.
"""

import importlib.util
import os
import sys
from collections.abc import Generator
from contextlib import contextmanager
from types import ModuleType

from zhero._system.concurrency.loaded_modules import loaded_module
from zhero._system.diagnostics.logger import LOG
from zhero._system.errors import NotRunning, TaskNotFound

IMPORT_NAME = "__mp_main__"

GUARD_HINT = 'move the startup code under `if __name__ == "__main__":`'

_importing: list[str] = []  # the program's path while `import_main` runs
_is_importing_tasks = False


class StopMainImport(BaseException):
    """Raised to stop the import of a main module at the point where it starts a node or client."""


def refuse_while_imported() -> None:
    """Raise an error if a child process is importing the main module. Call this before starting a node or client.

    Raises:
        StopMainImport: A zhero child process is importing the program.
        NotRunning: A multiprocessing child is importing the program.
    """
    if _importing:
        raise StopMainImport(_importing[0])
    # multiprocessing also imports the program, in the children of the application's own pools. That import fails with
    # an explanation.
    multiprocessing = loaded_module("multiprocessing.process")  # if it is not imported, it did not start this process
    if multiprocessing is None:
        return
    if getattr(multiprocessing.current_process(), "_inheriting", False):
        raise NotRunning(
            "a node or client was started while multiprocessing was importing the main module in a child process: "
            f"{GUARD_HINT}"
        )
    # That flag is private. Without it, a child that is still importing has this command and does not know its parent.
    is_helper = any(item.startswith("from multiprocessing.") for item in sys.orig_argv)
    if is_helper and multiprocessing.parent_process() is None:
        LOG.warning("! a node or client starts on import in a helper process of multiprocessing: %s", GUARD_HINT)


@contextmanager
def importing_tasks() -> Generator[None]:
    """Mark the `with` block as an import of the application's modules in a child process or the fork server."""
    global _is_importing_tasks
    previous, _is_importing_tasks = _is_importing_tasks, True
    try:
        yield
    finally:
        _is_importing_tasks = previous


def is_importing_tasks() -> bool:
    """Return whether a child process or the fork server is importing a module, which must then start no node."""
    return _is_importing_tasks


def main_module_name() -> str | None:
    """Return the module name that was given to `python -m`, or None if the program was started by path."""
    return getattr(getattr(sys.modules.get("__main__"), "__spec__", None), "name", None)


def import_main(path: str, name: str | None) -> ModuleType:
    """Import the program at `path` and install it as the main module of this process.

    Args:
        name: The result of `main_module_name` in the parent process.

    Raises:
        TaskNotFound: The path is not a Python file.
        Exception: Any error that the module raises.
    """
    spec = importlib.util.spec_from_file_location(IMPORT_NAME, path)
    if spec is None or spec.loader is None:
        raise TaskNotFound(f"{path} is not a Python file that a child process can import")
    module = importlib.util.module_from_spec(spec)
    # Relative imports need these, and multiprocessing uses them to find the module for its own children.
    module.__spec__ = None if name is None else importlib.util.find_spec(name)
    module.__package__ = None if module.__spec__ is None else module.__spec__.parent
    previous_main = sys.modules.get("__main__")
    sys.modules[IMPORT_NAME] = sys.modules["__main__"] = module
    _importing.append(path)
    try:
        spec.loader.exec_module(module)
    except StopMainImport:
        LOG.warning(
            "! %s starts a node on import. Child processes import this file to find tasks, and they skip everything "
            "after the line that starts the node. To fix this, %s",
            os.path.basename(path),
            GUARD_HINT,
        )
    except SystemExit:  # the program may have caught StopMainImport and then exited
        pass
    except BaseException:
        del sys.modules[IMPORT_NAME]
        if previous_main is not None:
            sys.modules["__main__"] = previous_main
        raise
    finally:
        _importing.clear()
    return module
