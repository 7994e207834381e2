"""Make the auto-reloader of Django or Flask wait while its server shuts down.

Both reloaders run the server with the `subprocess` module, which kills it a quarter of a second after Ctrl-C, and
immediately after SIGTERM. That is too early for a graceful shutdown.

Stopping a development server:
    - **An at-most-once job cannot run again.** If one is running, the node logs that and waits up to 25 seconds for it.
    - **Django's reloader waits after Ctrl-C only if `"zhero.django"` is in `INSTALLED_APPS`.** Otherwise it kills the
      server after a quarter of a second. That does not count as a crash either, but a running at-most-once job is lost.
    - **Ctrl-C also reaches the commands that a job has started.** The job runs again if it raises `CalledProcessError`
      for such a command, as `subprocess.run(..., check=True)` does. Any other error is an ordinary failure.
    - **A kill without warning still counts as a crash,** such as `kill -9` or closing the terminal.
    - **On Windows, Ctrl-Break has the same effect as Ctrl-C,** but `runserver` needs `"zhero.django"` for that too.
"""

import os
import subprocess
import sys
from collections.abc import Sequence
from typing import Any, cast

from ..os import signals

_kill = subprocess.Popen[bytes].kill


def is_reloader_child() -> bool:
    """Return whether the auto-reloader of Django or Flask started this process."""
    return "true" in (os.environ.get("WERKZEUG_RUN_MAIN"), os.environ.get("RUN_MAIN"))


def wait_for_server_at_exit() -> None:
    """Replace the reloader's SIGKILL with SIGTERM and a wait. Call this function only in a reloader process."""
    subprocess.Popen.kill = _stop_and_kill  # type: ignore[method-assign, assignment]
    signals.treat_ctrl_break_as_ctrl_c()


def _stop_and_kill(self: subprocess.Popen[bytes]) -> None:
    try:
        if isinstance(sys.exception(), KeyboardInterrupt | SystemExit) and _is_server(self):
            signals.pass_on_stop(self)  # The signal may have reached only the reloader.
            self.wait()  # A second signal ends the wait.
    finally:
        _kill(self)


def _is_server(process: subprocess.Popen[bytes]) -> bool:
    """Return whether the process repeats the command of this process, as the child of a reloader does."""
    command: Any = process.args
    own = sys.argv[1:] or [os.path.abspath(sys.argv[0])]
    return isinstance(command, list | tuple) and [*map(str, cast("Sequence[object]", command))][-len(own) :] == own
