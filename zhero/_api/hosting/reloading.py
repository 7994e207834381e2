"""The option `--reload`: run the command in a child process, and restart that process after each edit.

The watching process creates no node. Jobs survive a restart as they survive any other: in the journal.
"""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Generator, Iterable, Sequence
from functools import partial
from importlib.util import cache_from_source
from pathlib import Path

from zhero._runtime.discovery.project import find_project
from zhero._runtime.settings.process_kind import RELOADED_VARIABLE
from zhero._system.errors import ConfigError
from zhero._system.os import signals
from zhero._system.os.processes import describe_exit

WATCHED_ENDINGS = (".py", ".toml", ".env")
"""The files of code and of settings. Jobs write other files, such as logs and databases, which must restart nothing."""
IGNORED_FOLDERS = frozenset(("__pycache__", "node_modules", "site-packages"))
POLL_MS = 100
"""How often the watcher looks for a stop signal and for the exit of its child."""
DEBOUNCE_MS = 400
"""The longest time for which a stream of changes, such as the writes of the journal, can delay a restart."""


def restart_after_edits(other_paths: Iterable[Path] = ()) -> bool:
    """Repeat the command of this process in a child until a stop signal. Return whether the last child ended cleanly.

    Args:
        other_paths: Folders and files to watch in addition to the project's folder.

    Raises:
        ConfigError: watchfiles is not installed.
    """
    try:
        import watchfiles
    except ImportError:
        raise ConfigError("--reload needs watchfiles: install it, or zhero with the extra `standard`") from None
    roots = [find_project().folder, *[path.resolve() for path in other_paths if path.exists()]]
    batches = watchfiles.watch(
        *roots,
        watch_filter=partial(_is_edit, roots),
        debounce=DEBOUNCE_MS,
        rust_timeout=POLL_MS,
        yield_on_timeout=True,
        ignore_permission_denied=True,
    )
    with _Worker().running() as worker, contextlib.closing(batches):
        next(batches)  # The watch begins here, so it sees an edit during the first start.
        worker.start()
        for batch in batches:
            if worker.is_stopping:
                break
            if batch:
                paths = sorted({path for _, path in batch})
                _notify(f"restarting, because {paths[0]} has changed")
                worker.stop()
                _remove_bytecode(paths)
                worker.start()
            else:
                worker.report_exit()
    return worker.has_ended_cleanly


def _is_edit(roots: Sequence[Path], change: object, name: str) -> bool:
    path = Path(name)
    below_roots = [path.relative_to(root).parts for root in roots if path.is_relative_to(root)]
    if all(_is_ignored(parts) for parts in below_roots):
        return False
    # A folder that is moved into the project has no events for its files.
    is_new_package = getattr(change, "name", "") == "added" and any(path.glob("*.py"))
    return name.endswith(WATCHED_ENDINGS) or is_new_package


def _is_ignored(parts: Sequence[str]) -> bool:
    # Hidden names are those of the journal, of tools, and of the temporary files of editors.
    return any(part in IGNORED_FOLDERS or (part.startswith(".") and part != ".env") for part in parts)


def _remove_bytecode(paths: Iterable[str]) -> None:
    # Python trusts bytecode if its source has the same size and was modified in the same second.
    for path in paths:
        with contextlib.suppress(OSError):
            os.remove(cache_from_source(path))


def _notify(text: str) -> None:
    print(f"zhero: {text}", file=sys.stderr, flush=True)


class _Worker:
    """The child process that runs the node.

    Attributes:
        is_stopping: Whether this process has received a stop signal.
        has_ended_cleanly: False if the stop of the latest child has failed, for example because it has lost jobs.
    """

    def __init__(self) -> None:
        self.is_stopping, self.has_ended_cleanly = False, True
        self._process: subprocess.Popen[bytes] | None = None

    @contextlib.contextmanager
    def running(self) -> Generator[_Worker]:
        """Pass each stop signal on to the child, and stop the child at the end of the block."""
        previous = {number: signal.signal(number, self._on_signal) for number in signals.worker_stop_signals()}
        try:
            yield self
        finally:
            self.stop()
            for number, handler in previous.items():
                signal.signal(number, handler)

    def start(self) -> None:
        if not self.is_stopping:
            command = [sys.executable, *sys.orig_argv[1:]]
            self._process = signals.start_stoppable(command, {**os.environ, RELOADED_VARIABLE: "1"})
            if self.is_stopping:  # The signal came before the child was known.
                signals.request_stop(self._process)

    def stop(self) -> None:
        """Wait until the child has shut down gracefully. The next one needs its journal and its ports."""
        if (process := self._process) is not None:
            if not self.is_stopping:  # A second signal would interrupt the running jobs.
                signals.request_stop(process)
            # A child that is still importing has no handler, and ends by the signal.
            self.has_ended_cleanly = process.wait() in (0, 128 + signal.SIGINT, -signal.SIGINT, -signal.SIGTERM)
            self._process = None

    def report_exit(self) -> None:
        if self._process is not None and (code := self._process.poll()) is not None and not self.is_stopping:
            _notify(f"the process {describe_exit(code)}; it starts again after the next edit")
            self._process = None

    def _on_signal(self, number: int, frame: object) -> None:
        self.is_stopping = True
        # A terminal sends Ctrl-C to the child too, which counts two signals in quick succession as one.
        if self._process is not None:
            signals.request_stop(self._process)
