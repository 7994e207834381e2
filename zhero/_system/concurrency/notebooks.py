"""Recognize code that runs in a cell of IPython or Jupyter."""

import sys
import traceback
from typing import Any, NamedTuple


class CellLine(NamedTuple):
    """A line in a cell, and the number of the execution in which it runs."""

    text: str
    execution: int

    def repeats(self, earlier: CellLine | None) -> bool:
        """Return whether this line has already run as `earlier`, in another execution of a cell."""
        return earlier is not None and bool(self.text) and earlier.text == self.text and earlier != self


def current_cell_line() -> CellLine | None:
    """Return the top-level line of the cell that this thread is running, or None outside a cell."""
    get_shell = getattr(sys.modules.get("IPython"), "get_ipython", None)
    shell: Any = None if get_shell is None else get_shell()
    if shell is None:
        return None
    stack = traceback.walk_stack(sys._getframe())  # pyright: ignore[reportPrivateUsage]
    in_cell = [item for item in stack if item[0].f_globals is shell.user_global_ns and item[0].f_code.co_name[0] == "<"]
    if not in_cell:
        return None
    return CellLine(traceback.StackSummary.extract(iter(in_cell[-1:]))[0].line or "", shell.execution_count)
