"""The workers of a web server on one host, as engines in a `Cluster`.

This models the parts of the runtime that decide how local nodes meet: journal slots
(`_runtime/storage/journal/data_dir.py`), seeds (`_runtime/discovery/seeds.py`) and the recovery of orphaned journals
(`_runtime/driver/adoption.py`).
"""

from functools import partial
from itertools import count

from tests.support.engine_cluster import Cluster
from zhero._core.engine.recovery import rebuild_shard
from zhero._model.schema.limits import Limits
from zhero._model.schema.requests import Leave
from zhero._runtime.discovery.seeds import INITIAL_REFRESH_DELAYS_S, REFRESH_INTERVAL_S

STEP_MS = 5
DRAIN_MS = 4_000
RECOVERY_MS = 15_000


class LocalServer:
    """Starts and stops workers. Each background activity is a generator that yields the time to wait."""

    def __init__(self, rng, specs):
        self.cluster = Cluster()
        self.workers = []  # the workers that accept requests
        self._rng = rng
        self._specs = specs
        self._numbers = count(1)
        self._journals = {}  # by slot
        self._holders = {}  # the peer that has locked each slot
        self._activities = []

    def spawn(self, activity, after_ms=0):
        self._activities.append((self.cluster.now_ms + after_ms, activity))

    def run(self, duration_ms):
        for _ in range(duration_ms // STEP_MS):
            now_ms = self.cluster.now_ms
            due = [activity for at_ms, activity in self._activities if at_ms <= now_ms]
            self._activities = [item for item in self._activities if item[0] > now_ms]
            for activity in due:
                if (delay_ms := next(activity, None)) is not None:
                    self.spawn(activity, delay_ms)
            self.cluster.run(STEP_MS)

    def start_worker(self):
        slot = next(slot for slot in count() if slot not in self._holders)
        peer = self._start(f"worker-{next(self._numbers)}", slot, awaits_local_journals=True)
        peer.run_duration_ms = self._rng.randrange(1, 300)
        peer.define(*self._specs)
        self.workers.append(peer)
        self.spawn(self._recover_orphans(peer), 1_000)
        self.spawn(self._watch_journals(peer))
        yield from self._block(peer, 300)

    def stop_worker(self, peer):
        self.workers.remove(peer)
        yield from self._leave(peer, DRAIN_MS)

    def stall_workers(self, duration_ms):
        """Block the event loop of a random worker now and then, as a busy machine does."""
        until_ms = self.cluster.now_ms + duration_ms
        while self.cluster.now_ms < until_ms:
            yield self._rng.randrange(1_000)
            if self.workers:
                yield from self._block(self._rng.choice(self.workers), 300)

    def _block(self, peer, max_ms):
        if peer.blocked_since_ms is None:
            peer.blocked_since_ms = self.cluster.now_ms
            yield self._rng.randrange(max_ms)
            peer.blocked_since_ms = None

    def _start(self, name, slot, **options):
        seeds, disk = [peer.name for peer in self._holders.values() if peer.running], self._journals.get(slot)
        options |= {"disk": disk, "has_disk": disk is None, "has_older_local_node": bool(seeds)}
        peer = self._holders[slot] = self.cluster.start(name, *seeds, **options)
        self._journals[slot] = peer.disk
        self.spawn(self._refresh_seeds(peer))
        return peer

    def _leave(self, peer, within_ms):
        while not peer.is_responsive:
            yield STEP_MS
        ref = peer.ask(Leave(within_ms))
        while ref not in peer.replies:
            yield STEP_MS
        yield self._rng.choice([STEP_MS, 50, 500])  # The process needs time to close its sockets and its journal.
        self.cluster.kill(peer.name)
        yield self._rng.choice([STEP_MS, 100])
        self._holders = {slot: holder for slot, holder in self._holders.items() if holder is not peer}

    def _refresh_seeds(self, peer):
        delays_s, last_seeds = iter(INITIAL_REFRESH_DELAYS_S), None
        while True:
            yield 1_000 * next(delays_s, REFRESH_INTERVAL_S) * self._rng.uniform(0.8, 1.2)
            if not peer.running:
                return
            known = peer.member_names
            others = [other for other in self.cluster.peers.values() if other.running and other.name not in known]
            seeds = [other.endpoint for other in others]
            if seeds != last_seeds and peer.is_responsive:
                last_seeds = seeds
                peer.do(partial(peer.engine.network.set_seeds, seeds))

    def _watch_journals(self, worker):
        while worker.running:
            holders = [self._holders.get(slot) for slot in self._journals]
            is_open = all(
                peer and peer.name.startswith("worker") and peer.name in worker.member_names for peer in holders
            )
            if is_open and worker.is_responsive:
                worker.do(worker.engine.disk.handle_local_journals_open)
                return
            yield 200

    def _recover_orphans(self, worker):
        while worker in self.workers:
            for slot in [slot for slot in self._journals if slot not in self._holders]:
                if worker.engine.status.is_stable and not _has_data(self._journals[slot]):
                    del self._journals[slot]
                else:
                    name = f"journal-{next(self._numbers)}"
                    self.spawn(self._recover(self._start(name, slot, slots=0, is_recovery_node=True), slot))
            yield 500 if not worker.engine.status.is_stable else self._rng.choice([500, 5_000])

    def _recover(self, peer, slot):
        until_ms = self.cluster.now_ms + RECOVERY_MS
        while not peer.engine.status.is_stable and self.cluster.now_ms < until_ms:
            yield 50
        yield from self._leave(peer, 5_000)
        if not _has_data(peer.disk):
            del self._journals[slot]


def _has_data(disk):
    """Return whether a journal has jobs, or results of which its node was the primary."""
    shards = [(segment, rebuild_shard(segment, Limits())) for segment in disk.recover().segments]
    return any(len(shard) or (len(shard.results) and not segment.is_replica) for segment, shard in shards)
