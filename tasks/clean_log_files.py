"""The task `cleanLogFiles`, which deletes oversized log files on every node.

The task runs once a minute and checks the directory `log` in the working directory, if it exists. It is an example of a
class-based task. To clean a different directory, subclass it:

    class CleanOurLogs(CleanLogFiles):
        name = "clean_our_logs"

        def run(self, folder: str = "/var/log/shop", max_bytes: int = 50_000_000) -> int:
            return super().run(folder, max_bytes)
"""

from pathlib import Path

import zhero


class CleanLogFiles(zhero.Task):
    """A periodic broadcast task that deletes log files above a size limit."""

    name = "cleanLogFiles"
    description = "delete log files above a size"
    scope = "all"
    frequency = 60_000  # milliseconds

    def run(self, folder: str = "log", max_bytes: int = 10_000_000) -> int:
        """Delete the oversized log files on this host.

        This is a plain function, so it runs in a thread and a slow disk does not block the event loop. A program that
        still has a deleted file open keeps writing to it, invisibly, until it reopens the file.

        Args:
            folder: The directory whose `*.log` files are checked. Subdirectories and symbolic links are ignored.
            max_bytes: The size of the largest file that is kept.

        Returns:
            The number of files that this node deleted.
        """
        deleted = 0
        for file in sorted(Path(folder).glob("*.log")):
            try:
                if file.is_file() and not file.is_symlink() and file.stat().st_size > max_bytes:
                    file.unlink()
                    deleted += 1
            except FileNotFoundError:
                pass  # another node on this host deleted it first
        return deleted
