"""A private network for a few nodes: one namespace per node, connected through a bridge and partitioned by nftables.

    zhero-PID-n1 [eth0 10.77.0.1]--.
    zhero-PID-n2 [eth0 10.77.0.2]--+-- bridge in zhero-PID-hub
    ...                            '

Everything, including the bridge, is inside namespaces whose names contain the creator's process id. So nothing is
visible outside, concurrent runs do not interfere, and deleting the namespaces cleans up completely. They are deleted on
exit, also after a failure or Ctrl-C. The next run deletes those of a run that was killed.

A *route* is one direction between two nodes. When a route is cut, the receiver's namespace silently drops packets from
the sender's address. Connections stay open, and neither end is notified. `Lab.cuts` records all cuts with their times.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Self

PREFIX = "zhero-"
COMMAND_S = 20.0
"""Timeout for each `ip` or `nft` command."""

Route = tuple[str, str]
"""A sender and a receiver, by node name."""

RULES = """
table ip zhero {
  set cut { type ipv4_addr; }
  chain input {
    type filter hook input priority 0; policy accept;
    ip saddr @cut drop
  }
}
"""


@dataclass(frozen=True, slots=True)
class Cut:
    """A set of routes that were cut from `since_s` to `until_s`, as times of `time.monotonic`."""

    routes: frozenset[Route]
    since_s: float
    until_s: float


def tool(name: str) -> str | None:
    """Return the path of a command. Also search the sbin folders, which are not on every user's PATH."""
    return shutil.which(name) or shutil.which(name, path="/usr/sbin:/sbin")


def why_unavailable() -> str:
    """Return why this machine cannot create a lab, or "" if it can."""
    if os.name != "posix" or not Path("/proc/self/ns/net").exists():
        return "there are no network namespaces on this system"
    if os.geteuid():
        return "making network namespaces needs root"
    missing = [name for name in ("ip", "nft") if tool(name) is None]
    if missing:
        return f"{' and '.join(missing)} not found (Debian: apt-get install iproute2 nftables)"
    try:
        with Lab(["one", "two"], "can") as lab:
            lab.cut([("one", "two")])
            lab.heal()
    except (subprocess.SubprocessError, OSError) as error:
        return f"network namespaces can't be made here: {_error_text(error)}"
    return ""


def _error_text(error: Exception) -> str:
    output = getattr(error, "stderr", "") or str(error)
    return " ".join(str(output).split())


class Lab:
    """The private network. Use it as a context manager.

    Args:
        names: The names of the nodes.
        label: Distinguishes several networks of one process.
    """

    def __init__(self, names: Sequence[str], label: str = "") -> None:
        self.names = list(names)
        self.cuts: list[Cut] = []
        self._prefix = f"{PREFIX}{os.getpid()}-{label}"
        self._address = {name: f"10.77.0.{number}" for number, name in enumerate(names, 1)}
        self._current_routes: frozenset[Route] = frozenset()
        self._since_s = 0.0

    def __enter__(self) -> Self:
        sweep()
        try:
            self._build()
        except BaseException:
            self._remove()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._remove()

    # --- creating and removing ----------------------------------------------------------------------------------------

    def _build(self) -> None:
        hub = self._namespace("hub")
        run("ip", "netns", "add", hub)
        run("ip", "-n", hub, "link", "add", "bridge", "type", "bridge", "forward_delay", "0")
        run("ip", "-n", hub, "link", "set", "bridge", "up")
        for number, name in enumerate(self.names, 1):
            namespace, port = self._namespace(name), f"port{number}"
            run("ip", "netns", "add", namespace)
            run("ip", "-n", hub, "link", "add", port, "type", "veth", "peer", "name", "eth0", "netns", namespace)
            run("ip", "-n", hub, "link", "set", port, "master", "bridge", "up")
            run("ip", "-n", namespace, "address", "add", f"{self._address[name]}/24", "dev", "eth0")
            run("ip", "-n", namespace, "link", "set", "lo", "up")
            run("ip", "-n", namespace, "link", "set", "eth0", "up")
            run(*self.inside(name), "nft", "-f", "-", stdin=RULES)

    def _remove(self) -> None:
        for name in [*self.names, "hub"]:
            remove(self._namespace(name))

    def _namespace(self, name: str) -> str:
        return f"{self._prefix}{name}"

    # --- use ------------------------------------------------------------------------------------------------------

    def address(self, name: str) -> str:
        """Return the node's IP address."""
        return self._address[name]

    def inside(self, name: str) -> list[str]:
        """Return the command prefix that runs a program in the node's namespace."""
        return [tool("ip") or "ip", "netns", "exec", self._namespace(name)]

    def cut(self, routes: Iterable[Route]) -> None:
        """Cut exactly these routes, and restore all others."""
        wanted = frozenset(routes)
        for name in self.names:
            cut_now, cut_next = (
                {source for source, target in item if target == name} for item in (self._current_routes, wanted)
            )
            lines = [f"add element ip zhero cut {{ {self._address[item]} }}" for item in sorted(cut_next - cut_now)]
            lines += [f"delete element ip zhero cut {{ {self._address[item]} }}" for item in sorted(cut_now - cut_next)]
            if lines:
                run(*self.inside(name), "nft", "-f", "-", stdin="\n".join(lines) + "\n")
        now_s = time.monotonic()
        if self._current_routes:
            self.cuts.append(Cut(self._current_routes, self._since_s, now_s))
        self._current_routes, self._since_s = wanted, now_s

    def heal(self) -> None:
        """Restore all routes."""
        self.cut(())


def run(*command: str, stdin: str = "") -> None:
    """Run a command, and raise an error that includes its output if it fails."""
    resolved = [tool(command[0]) or command[0], *command[1:]]
    subprocess.run(resolved, check=True, capture_output=True, text=True, input=stdin, timeout=COMMAND_S)


def remove(namespace: str) -> None:
    """Delete a namespace and its contents, if it exists."""
    if Path("/run/netns", namespace).exists():
        subprocess.run([tool("ip") or "ip", "netns", "delete", namespace], capture_output=True, timeout=COMMAND_S)


def sweep() -> None:
    """Delete the namespaces of runs that were killed."""
    for file in Path("/run/netns").glob(f"{PREFIX}*-*"):
        pid = file.name.removeprefix(PREFIX).partition("-")[0]
        if pid.isdigit() and not Path("/proc", pid).exists():
            remove(file.name)
