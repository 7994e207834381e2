"""One running copy of the application: a server with its worker processes, on the host or in a pod."""

import contextlib
import http.client
import json
import os
import threading
from dataclasses import dataclass, field
from pathlib import Path

from tests.support.supervisor import Process, send_signal

REQUEST_S = 60.0


@dataclass
class Placement:
    """Where an instance runs.

    Attributes:
        wrapper: the command that enters its namespaces.
        probe: the request that must succeed before it gets traffic.
    """

    host: str
    port: int
    folder: Path
    env: dict = field(default_factory=dict)
    wrapper: list = field(default_factory=list)
    probe: str = "/traffic"


class Instance:
    """A server process and its descendants.

    Attributes:
        role: `web` instances get the requests of users; a `worker` only runs jobs; a `store` only keeps them; a
            `visitor` exits by itself.
        options: the arguments of `Cluster.launch` that created it.
        routable: whether the load balancer may send it requests.
        retired: whether it was stopped or killed.
    """

    def __init__(self, name, role, server, workers, placement, options):
        self.name = name
        self.role = role
        self.server = server
        self.workers = workers
        self.placement = placement
        self.options = options
        self.routable = False
        self.retired = False
        self.requests = set()
        self._process = None

    def start(self, command, env, output):
        command = [*self.placement.wrapper, *command]
        # Linux can share the cores between sessions first. An owner would then get far less than other threads while
        # the child processes of its instance start.
        in_this_session = {"start_new_session": False, "process_group": 0}
        self._process = Process(self.name, command, output, cwd=self.placement.folder, env=env, **in_this_session)

    @property
    def exit_code(self):
        return self._process.exit_code

    def pids(self):
        """Return the ids of the server and its descendants, the server first."""
        found = self._process.pids()
        return found[1:] if self.placement.wrapper else found

    def server_pids(self):
        """Return the ids of the server and its workers, without their child processes."""
        return self.pids()[: 1 + self.workers]

    def cpu_s(self):
        """Return the CPU time that the server and its workers have used."""
        ticks = 0
        for pid in self.server_pids():
            with contextlib.suppress(OSError):
                ticks += sum(map(int, Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]))
        return ticks / os.sysconf("SC_CLK_TCK")

    def signal_server(self, number):
        send_signal(self.pids()[:1], number)

    def signal_all(self, number):
        send_signal(self.pids(), number)

    def kill(self):
        """Kill the server with all its descendants."""
        self._process.kill()

    def get(self, path):
        """Send a request. Return the decoded reply, or None after an error status, which the application records.

        Raises:
            OSError: there was no complete reply.
        """
        connection = http.client.HTTPConnection(self.placement.host, self.placement.port, timeout=REQUEST_S)
        self.requests.add(threading.current_thread())
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            return json.loads(response.read()) if response.status == 200 else None
        except (http.client.HTTPException, ValueError) as error:
            raise ConnectionError(error) from error
        finally:
            self.requests.discard(threading.current_thread())
            connection.close()
