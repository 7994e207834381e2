"""The instances of one run, and what a scenario can do to them. Every stop and every fault is recorded."""

import contextlib
import itertools
import os
import random
import signal
import sys
import threading
import time

from tests.support.run_log import RUN_LOG, EventReader, append_events
from tests.support.supervisor import ROOT

from .cpu_load import starved_s
from .instance import Instance
from .servers import PROGRAMS
from .waiting import Aborted, holds_within, wait_for

GRACE_S = 60.0
"""The time between SIGTERM and SIGKILL. It is generous, so that a busy machine does not turn a stop into a kill."""
THROTTLE_S = 0.45
DEREGISTER_S = 0.2
"""The time between the last new request and SIGTERM. Slower requests are still in progress during the stop."""


class Cluster:
    """The application, deployed on a platform (`Host` or `Pods`)."""

    def __init__(self, folder, platform, server, drain_s, env):
        self.folder = folder
        self.platform = platform
        self.server = server
        self.instances = []
        self._drain_s = drain_s
        self._env = env
        self._numbers = itertools.count(1)
        self._stops = []
        self._lock = threading.Lock()
        self._file = folder / "logs" / RUN_LOG
        self._file.parent.mkdir()
        self._file.touch()
        self._reader = EventReader(self._file)
        self._events = []

    def record(self, event, **fields):
        append_events(self._file, event, "", fields)

    def events(self, kind=None):
        with self._lock:
            self._events += self._reader.read_new()
            return [event for event in self._events if kind in (None, event.event)]

    # Looking at the instances

    def live(self, role=None):
        """Return the instances that have not been stopped or killed, oldest first."""
        roles = [role] if role else ["web", "worker", "store"]
        return [instance for instance in self.instances if instance.role in roles and not instance.retired]

    def processes(self, *instances):
        """Return the `up` events of all server processes that these instances have had."""
        names = {instance.name for instance in instances}
        return [event for event in self.events("up") if event.instance in names]

    def expected_members_count(self):
        """Return how many workers of the live instances are members. A scenario with places has only one host."""
        workers_count = sum(instance.workers for instance in self.live())
        return min(workers_count, int(self._env.get("ZHERO_NODES_PER_HOST", workers_count)))

    def starved_s(self):
        """Return how long each server process of the ready instances has waited for a core, by process id."""
        return starved_s(pid for instance in self.instances if instance.routable for pid in instance.server_pids())

    def is_ready(self, instance):
        """Probe the instance, and add it to the load balancer once all its workers are up and it replies."""
        if not instance.routable:
            if instance.exit_code is not None:
                raise Aborted(f"{instance.name} exited with code {instance.exit_code} while it was starting")
            with contextlib.suppress(OSError):
                is_up = len(self.processes(instance)) >= instance.workers
                instance.routable = is_up and bool(instance.get(instance.placement.probe))
        return instance.routable

    def pick(self, avoid=None):
        """Choose the instance for a request, as a load balancer would. Return None if none is ready."""
        ready = [instance for instance in self.live("web") if instance.routable]
        return random.choice([instance for instance in ready if instance is not avoid] or ready or [None])

    def ask(self, name):
        """Send one request to any instance. Return None if it fails."""
        with contextlib.suppress(OSError):
            return (instance := self.pick()) and instance.get(f"/{name}/0")
        return None

    def owner(self):
        """Return the instance whose node owns the delayed queue."""
        name = wait_for("an owner", lambda: self.ask("owner"))
        return next(instance for instance in self.instances if name.rpartition("-")[0] == instance.name)

    # Starting

    def launch(
        self, role="web", *, server=None, workers=2, volume=None, machine=None, code=ROOT, arguments=(), label="", **env
    ):
        """Start an instance without waiting for it. `code` is the folder that contains the `zhero` package."""
        options = {"server": server, "workers": workers, "volume": volume, "machine": machine, **env}
        program = PROGRAMS[server or ("zhero-run" if role in ("worker", "store") else self.server)]
        number = next(self._numbers)
        name = f"{label or role}{number}"
        placement = self.platform.place(number, name, role, volume, machine)
        (placement.folder / "zhero.toml").touch()  # `python -m` outside a project would get no default journal
        instance = Instance(name, role, program, workers if program.has_workers else 1, placement, options)
        command = program.arguments.format(host=placement.host, port=placement.port, workers=workers).split()
        logs = self._file.parent
        environment = {
            "PATH": os.environ.get("PATH", ""),
            "HOME": str(self.folder),
            "PYTHONPATH": f"{code}:{placement.env['SHOP_CODE']}:{ROOT}",  # ROOT has the module of the run log
            "PYTHONUNBUFFERED": "1",
            "SHOP_ADDRESS": f"{placement.host}:{placement.port}",
            "SHOP_EVENTS": str(self._file),
            "SHOP_FINISH": str(self.folder / "finish"),
            "SHOP_INSTANCE": name,
            "SHOP_LOG": str(logs / f"{name}.log"),
            **placement.env,
            "ZHERO_DRAIN_TIMEOUT": str(self._drain_s),
        }
        instance.start([sys.executable, *command, *arguments], environment | self._env | env, logs / f"{name}.out")
        self.instances.append(instance)
        return instance

    def start(self, count=1, role="web", **options):
        """Start instances together and wait until they are ready."""
        return self.wait_ready([self.launch(role, **options) for _ in range(count)])

    def wait_ready(self, instances):
        names = ", ".join(instance.name for instance in instances)
        wait_for(f"{names} to become ready", lambda: all([self.is_ready(instance) for instance in instances]))  # noqa: C419
        return instances

    def run_command(self, *arguments):
        """Run the `zhero` command in an instance of its own, and wait until it has succeeded."""
        instance = self.launch("visitor", server="zhero-command", arguments=arguments, label=arguments[0])
        wait_for(f"{instance.name} to exit", lambda: instance.exit_code is not None)
        self.platform.disconnect(instance.placement)
        if instance.exit_code:
            raise Aborted(f"zhero {arguments[0]} exited with code {instance.exit_code}")

    # Stopping gracefully

    def announce_stop(self, processes):
        self.record("stop", processes=[event.process for event in processes], drain_s=self._drain_s)

    def terminate(self, instances):
        """Begin a graceful stop of the instances, and return at once."""
        for instance in instances:
            instance.retired = True
            thread = threading.Thread(target=self._terminate, args=[instance], daemon=True)
            thread.start()
            self._stops.append(thread)

    def stop(self, instances):
        """Stop the instances gracefully and wait until they are gone."""
        self.terminate(instances)
        self.wait_stopped()

    def wait_stopped(self):
        for thread in self._stops:
            thread.join()

    def _terminate(self, instance):
        time.sleep(DEREGISTER_S)
        if not instance.server.has_workers:
            # `zhero run` is no web server, so it does not wait for the requests that the application serves beside it.
            holds_within(GRACE_S, lambda: not instance.requests)
        self.announce_stop(self.processes(instance))
        instance.signal_server(signal.SIGTERM)
        if not holds_within(GRACE_S, lambda: instance.exit_code is not None):
            self.record("overdue", instance=instance.name)
            self.kill([instance])
        self.platform.disconnect(instance.placement)

    def reload(self, instance):
        """Send SIGHUP and wait until all workers have been replaced. Only for instances on the host."""
        old = self.processes(instance)
        self.announce_stop(old)
        instance.signal_server(signal.SIGHUP)
        wait_for("new workers", lambda: len(self.processes(instance)) >= len(old) + instance.workers)
        wait_for("the old workers to exit", lambda: not {event.pid for event in old} & set(instance.pids()))

    # Faults

    def announce_fault(self, processes, duration_s=0.0):
        self.record("fault", processes=[event.process for event in processes], duration_s=duration_s)

    def kill(self, instances):
        """Kill all processes of the instances. Their peers see the connections close."""
        self.announce_fault(self.processes(*instances))
        for instance in instances:
            instance.retired = True
            instance.signal_all(signal.SIGSTOP)  # no instance may react to the death of another
        for instance in instances:
            instance.kill()

    def lose(self, instances):
        """Remove the machines of the instances: the network goes first, so their peers only notice silence."""
        self.announce_fault(self.processes(*instances))
        for instance in instances:
            instance.retired = True
            self.platform.disconnect(instance.placement)
        self.kill(instances)

    def kill_worker(self, instance, among=None):
        """Kill the oldest worker, or the oldest of the ids `among`, and wait for its replacement. Only on the host."""
        before, pids = self.processes(instance), among or instance.pids()
        victim = next(event for event in before if event.pid in pids)
        self.announce_fault([victim])
        os.kill(victim.pid, signal.SIGKILL)
        wait_for("a new worker", lambda: len(self.processes(instance)) > len(before))

    def suspend(self, instance, duration_s):
        instance.signal_all(signal.SIGSTOP)
        time.sleep(duration_s)
        instance.signal_all(signal.SIGCONT)

    def throttle(self, instance, share, duration_s):
        """Limit each worker to a share of one core, as a CPU quota does.

        The quota counts CPU time and not wall time, so a busy machine does not make it any smaller.
        """
        started, used_before = time.monotonic(), instance.cpu_s()
        while (elapsed_s := time.monotonic() - started) < duration_s:
            if instance.cpu_s() - used_before > elapsed_s * share * instance.workers:
                self.suspend(instance, THROTTLE_S)
            time.sleep(0.01)

    def close(self):
        """End the run. All processes are stopped before any is killed, so that none logs the death of another."""
        for instance in self.instances:
            instance.signal_all(signal.SIGSTOP)
        for instance in self.instances:
            instance.kill()
        self.platform.close()
