"""The limiter: it decides which jobs with a concurrency limit or a rate limit may be dispatched.

All jobs with limits are in the delayed shard, so one limiter counts for the whole cluster. A job holds a *permit* of
each of its limits while it is assigned to a worker. Permits are not stored separately: a new primary recounts them from
the assigned jobs. A permit therefore cannot leak, even if its worker dies.

Jobs with the same task, priority and partition values (the values of the `by` arguments) form a *lane*. The limiter
*admits* jobs from a lane to the ready queue only while permits are available, so a blocked job never delays other jobs.
Lanes that need the same permits take turns.

```
  ready ---> in a lane ---> admitted ---> assigned ---> finished
               ^  ^            |             |
               |  +- no permit +             | (retry, or the worker died)
               +-----------------------------+
```

Invariant: every lane with jobs waits for a permit pool that is either full or marked as changed, and `process_pending`
examines the changed pools. Memory use is bounded by the jobs of the shard.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from hashlib import blake2b
from heapq import heappop, heappush
from operator import attrgetter

from ...errors import Bug
from ..schema.values import Header, JobId, LimitSpec, RateLimiterState, WorkKey
from .places import Kind, Lane, Place, PlaceKey

VALUE_MAX_BYTES = 32
"""Maximum length of a partition value. A longer value is replaced by its hash."""

_IN_ORDER = attrgetter("in_order")

ReadParam = Callable[[bytes, str], bytes | None]
"""A function that returns the encoded value of one named argument from encoded arguments, or None if it is missing."""


def no_param(params: bytes, name: str) -> bytes | None:
    """Return None for every argument. An engine without a codec uses this, so all jobs share one partition."""
    return None


def _is_in_order(header: Header) -> bool:
    return True in map(_IN_ORDER, header.limits)


class Limited:
    """The permits and lanes of the jobs of one shard that have limits.

    Args:
        lookup: Returns the header and arguments of a live job, or None if the job has finished.
        is_ready: Returns whether a job may be dispatched.
        is_assigned: Returns whether a job is assigned to a worker.
        push: Adds an admitted job to the ready queue.
        limiter_states: The replicated time until which each rate limit is used up, in milliseconds.
        ready_at_ms: Returns the time at which a ready job became ready.
    """

    def __init__(
        self,
        look: Callable[[JobId], tuple[Header, bytes] | None],
        is_ready: Callable[[JobId], bool],
        is_lent: Callable[[JobId], bool],
        push: Callable[[Header, JobId], None],
        paces: Mapping[PlaceKey, int],
        ready_at_ms: Callable[[JobId], int],
    ) -> None:
        self._ready_at_ms = ready_at_ms
        self._is_out_of_order = False
        self._paces = paces
        self._look = look
        self._is_ready = is_ready
        self._is_lent = is_lent
        self._push = push
        self._lanes: dict[tuple[Kind, tuple[PlaceKey, ...]], Lane] = {}
        self._places: dict[PlaceKey, Place] = {}
        self._in_line: dict[JobId, Lane] = {}
        self._lent: dict[JobId, Lane] = {}
        self._kept: dict[JobId, Lane] = {}  # jobs that keep their `in_order` permits until their retry
        self._arrived: list[tuple[Header, list[JobId], bool]] = []  # since the last `process_pending`
        self._adopted: list[JobId] = []
        self._refused: list[Lane] = []  # since the last `process_pending`
        self._changed: dict[Place, None] = {}  # pools that may have a permit for a waiting lane
        self._counts = False  # False until the jobs that are already assigned have been counted
        self._read: ReadParam = no_param
        self._known: Mapping[str, LimitSpec] = {}  # by name, from the current task definitions
        self._now_ms = 0
        self._begun_at_ms = 0  # when this primary replaced an earlier one; 0 if there was none
        self._watched: list[tuple[int, PlaceKey]] = []  # a heap of the times at which pools are checked again
        self.size = 0  # number of ids in all lanes, including stale ones

    # --- job state changes --------------------------------------------------------------------------------------------

    def follow(self, known: Mapping[str, LimitSpec]) -> None:
        """Apply the current definitions of the limits, by name. A limit that is not listed keeps its old values."""
        self._known = known
        for place in self._places.values():
            limit = known.get(place.limit.name, place.limit)
            if limit != place.limit:
                place.follow(limit)
                self._changed[place] = None

    def arrive(self, header: Header, jobs: list[JobId], *, front: bool) -> None:
        """Add jobs that have become ready. Pass `front=True` for jobs that came back from a worker."""
        self._arrived.append((header, jobs, front))

    def restore_order(self) -> None:
        """Sort the `in_order` lanes at the next `process_pending`, because imported jobs are out of order."""
        self._is_out_of_order = True

    def adopt(self, job: JobId) -> None:
        """Count a job that a worker turns out to be running. The job takes its permits even if that exceeds a limit."""
        if self._counts:
            self.leave(job)
            self._adopted.append(job)

    def leave(self, job: JobId, *, comes_back: bool = False, has_begun: bool = True) -> None:
        """Release the permits of a job that is no longer ready or assigned.

        Args:
            will_retry: Whether the job will run again. If so, it keeps the permits of its `in_order` limits.
            has_started: Whether the run started. If not, it does not count against rate limits.
        """
        self._leave_line(job)
        lane = self._lent.pop(job, None)
        if lane is not None:
            for place in lane.places:
                if not has_begun:
                    place.take_back_start(job)
                if comes_back and place.limit.in_order:
                    place.kept.add(job)
                    self._kept[job] = lane
                else:
                    place.held -= 1
                    self._changed[place] = None
            if job not in self._kept:
                self._let_go(lane)
        elif not comes_back and (lane := self._kept.pop(job, None)) is not None:
            for place in lane.places:
                if job in place.kept:
                    place.kept.remove(job)
                    place.held -= 1
                    self._changed[place] = None
            self._let_go(lane)

    def withdraw(self, job: JobId) -> None:
        """Remove a waiting job from its lane because its arguments, which select the lane, are about to change.

        The job keeps any permits that it holds for a retry.
        """
        self._leave_line(job)
        lane = self._lane_of(job)
        if lane is not None and job in lane.jobs:
            self.size -= lane.jobs.count(job)
            lane.jobs = deque([it for it in lane.jobs if it != job])
        if lane is not None:
            self._drop(lane)

    def _leave_line(self, job: JobId) -> None:
        lane = self._in_line.pop(job, None)
        if lane is not None:
            for place in lane.places:
                place.line_up(lane.kind, -1)
                self._changed[place] = None
            self._let_go(lane)

    def claim(self, job: JobId) -> bool:
        """Acquire the permits for an admitted job, and return whether it may be assigned.

        If a permit is not available, the job goes back to the front of its lane.
        """
        lane = self._in_line.pop(job, None)
        if lane is None:
            return True  # the job has no limits
        full = None
        for place in lane.places:
            place.line_up(lane.kind, -1)
            if full is None and not place.is_free(job, self._now_ms):
                full = place
        if full is not None:
            lane.out -= 1
            lane.jobs.insert(lane.refused, job)  # behind the jobs that were rejected just before it
            lane.refused += 1
            self._refused.append(lane)
            self.size += 1
            self._changed.update(dict.fromkeys(lane.places))
            if lane.waits_for is None:
                self._wait(lane, full, front=True)
            return False
        self._hold(lane, job)
        return True

    def _hold(self, lane: Lane, job: JobId) -> None:
        for place in lane.places:
            if job in place.kept:
                place.kept.remove(job)
            else:
                place.held += 1
            if place.share_us:
                place.start(job, self._now_ms)
                self._changed[place] = None
        if self._kept.pop(job, None) is not None:
            lane.out -= 1
        self._lent[job] = lane

    def paces_of(self, jobs: Iterable[JobId]) -> list[RateLimiterState]:
        """Return the states of the slow rate limits of `jobs`, which have just acquired their permits."""
        slow = {it: None for job in jobs if job in self._lent for it in self._lent[job].places if it.is_slow}
        return [it.pace for it in slow]

    def rest(self, job: JobId, until_ms: int) -> list[RateLimiterState]:
        """Block the limits of an assigned job until `until_ms`, and return their new states.

        If the job has rate limits, only those are blocked. Otherwise all its limits are.
        """
        lane = self._lent.get(job)
        places = [] if lane is None else [it for it in lane.places if it.share_us] or lane.places
        for place in places:
            place.rest(until_ms)
            self._changed[place] = None
        return [it.pace for it in places]

    def hear_pace(self, key: PlaceKey, until_ms: int) -> None:
        """Mark a rate limit as used up until `until_ms`.

        This changes something only if the state comes from a journal or from another primary.
        """
        place = self._places.get(key)
        if place is not None and until_ms > place.is_over_at_ms:
            place.ahead_us = 1_000 * until_ms
            self._changed[place] = None

    # --- admission ----------------------------------------------------------------------------------------------------

    def is_settled(self, now_ms: int) -> bool:
        """Advance the limiter's clock to `now_ms`, and return whether `process_pending` has nothing to do."""
        self._now_ms = now_ms
        is_time = self._watched and self._watched[0][0] <= now_ms
        return not (self._arrived or self._changed or self._adopted or is_time)

    def opens_at_ms(self) -> int | None:
        """Return when a rate limit next allows a waiting job to start, or None if no timer is set."""
        return self._watched[0][0] if self._watched else None

    def settle(
        self,
        read: ReadParam,
        lent: Callable[[], Iterable[JobId]],
        kept: Callable[[], Iterable[JobId]],
        *,
        inherits: bool,
    ) -> None:
        """Admit to the ready queue all jobs for which permits are available.

        Args:
            read_param: Reads the argument by which a limit is partitioned.
            assigned_jobs: Returns all jobs that may be assigned. It is called only the first time.
            retrying_jobs: Returns the jobs that are waiting for a retry. It is called only the first time.
            is_inherited: Whether the shard had an earlier primary or incarnation, so the last start times are unknown.
        """
        self._read = read
        if not self._counts:
            self._counts = True
            self._begun_at_ms = self._now_ms if inherits else 0
            self._adopted = list(lent())
            for job in kept():
                self._keep(job)
        for refused in self._refused:
            refused.refused = 0
        self._refused.clear()
        adopted, self._adopted = self._adopted, []
        for job in adopted:
            lane = self._lane_of(job) if self._is_lent(job) and job not in self._lent else None
            if lane is not None:
                lane.out += 1
                self._hold(lane, job)
        arrived, self._arrived = self._arrived, []
        for header, jobs, front in arrived:
            self._take_in(header, jobs, front)
        if self._is_out_of_order:
            self._sort_lanes()
        while self._watched and self._watched[0][0] <= self._now_ms:
            at_ms, key = heappop(self._watched)
            opened = self._places.get(key)
            if opened is not None and opened.watched_ms == at_ms:  # otherwise a newer timer has replaced this one
                opened.watched_ms = 0
                self._changed[opened] = None
                self._forget(opened)
        while self._changed:
            place, _ = self._changed.popitem()
            self._fill(place)

    def _sort_lanes(self) -> None:
        self._is_out_of_order = False
        for lane in self._lanes.values():
            if _is_in_order(lane.header):
                jobs = [job for job in lane.jobs if self._is_ready(job)]
                jobs.sort(key=lambda job: (job not in self._kept, self._ready_at_ms(job)))
                self.size -= len(lane.jobs) - len(jobs)
                lane.jobs = deque(jobs)

    def _keep(self, job: JobId) -> None:
        lane = self._lane_of(job)
        places = [] if lane is None else [it for it in lane.places if it.limit.in_order]
        if lane is None:
            return
        if not places:
            self._drop(lane)
            return
        lane.out += 1
        self._kept[job] = lane
        for place in places:
            place.held += 1
            place.kept.add(job)

    def _take_in(self, header: Header, jobs: list[JobId], front: bool) -> None:
        common = None if any(it.by for it in header.limits) else self._find(header, b"")
        for job in jobs:
            found = None if common is not None else self._look(job)
            if (common is None and found is None) or not self._is_ready(job) or job in self._in_line:
                continue
            lane = common or self._find(header, found[1] if found is not None else b"")
            first = front or job in self._kept
            if first:
                lane.jobs.appendleft(job)
            else:
                lane.jobs.append(job)
            self.size += 1
            if lane.waits_for is None:
                self._wait(lane, lane.places[0], front=first)
            elif first:  # the job already had its turn, so it has waited longer than the other lanes
                self._move_up(lane)
            self._changed[lane.waits_for or lane.places[0]] = None
        if common is not None:
            self._drop(common)  # the lane is unused if none of the jobs is still ready

    def _fill(self, place: Place) -> None:
        """Admit jobs from the lanes that wait for `pool`, in round-robin order, while it has permits."""
        for kind, lanes in list(place.waiting.items()):
            while lanes:
                lane = lanes[0]
                job = self._first(lane)
                if job is None:
                    lanes.popleft()
                    lane.waits_for = None
                    self._drop(lane)
                    continue
                if not self._lets_in(place, kind, job):
                    self._watch(place)
                    break
                if len(lane.places) > 1:
                    full = next((it for it in lane.places if not self._lets_in(it, kind, job)), None)
                    if full is not None:
                        lanes.popleft()
                        self._wait(lane, full)
                        continue
                self._line_up(lane, job)
                if not lane.jobs:
                    lanes.popleft()
                    lane.waits_for = None
                elif len(lanes) > 1:
                    lanes.rotate(-1)
            if not lanes:
                del place.waiting[kind]

    def _line_up(self, lane: Lane, job: JobId) -> None:
        """Move `job`, the first job of `lane`, to the ready queue."""
        lane.jobs.popleft()
        self.size -= 1
        lane.out += 1
        self._in_line[job] = lane
        for place in lane.places:
            place.line_up(lane.kind, 1)
        found = self._look(job) if _is_in_order(lane.header) else None
        self._push(lane.header if found is None else found[0], job)

    def _lets_in(self, place: Place, kind: Kind, job: JobId) -> bool:
        # Admission reserves no permit, or a job that no worker can run would block other tasks that share its limit.
        # Each work class admits as many jobs as if it were alone, and `try_acquire` decides between them.
        return place.is_free(job, self._now_ms, place.in_line.get(kind, 0))

    def _watch(self, place: Place) -> None:
        """Set a timer for when the rate limit of `pool` allows the next start, if that is in the future."""
        if not place.ahead_us:
            return  # the pool is not limited by time
        opens_at_ms = place.opens_at_ms(self._now_ms)
        if opens_at_ms > self._now_ms and not 0 < place.watched_ms <= opens_at_ms:
            self._look_at(place, opens_at_ms)

    def _look_at(self, place: Place, at_ms: int) -> None:
        place.watched_ms = at_ms
        heappush(self._watched, (at_ms, place.key))

    def _first(self, lane: Lane) -> JobId | None:
        """Return the first ready job of `lane`, and drop the stale ids before it."""
        jobs = lane.jobs
        while jobs:
            job = jobs[0]
            if self._is_ready(job) and job not in self._in_line:
                return job
            jobs.popleft()
            self.size -= 1
        return None

    def _wait(self, lane: Lane, place: Place, *, front: bool = False) -> None:
        lane.waits_for = place
        self._watch(place)
        waiting = place.waiting.get(lane.kind)
        if waiting is None:
            waiting = place.waiting[lane.kind] = deque()
        if front:
            waiting.appendleft(lane)
        else:
            waiting.append(lane)

    def _move_up(self, lane: Lane) -> None:
        place = lane.waits_for
        if place is not None:
            place.waiting[lane.kind].remove(lane)
            self._wait(lane, place, front=True)

    # --- lanes and permit pools ---------------------------------------------------------------------------------------

    def _lane_of(self, job: JobId) -> Lane | None:
        found = self._look(job)
        return None if found is None or not found[0].limits else self._find(*found)

    def _find(self, header: Header, params: bytes) -> Lane:
        keys = tuple([(it.name, self._value(it, params) if it.by else b"") for it in header.limits])
        # Jobs keep their order even if different versions of the task's code enqueued them.
        work = (header.task, "") if _is_in_order(header) else header.work_key
        key = (work, header.priority), keys
        lane = self._lanes.get(key)
        if lane is None:
            places = [self._place(its, limit) for its, limit in zip(keys, header.limits, strict=True)]
            lane = self._lanes[key] = Lane(key, header, places)
            for place in places:
                place.users += 1
        return lane

    def _value(self, limit: LimitSpec, params: bytes) -> bytes:
        value = self._read(params, limit.by)
        value = limit.default if value is None else value
        return value if len(value) <= VALUE_MAX_BYTES else b"#" + blake2b(value, digest_size=VALUE_MAX_BYTES).digest()

    def _place(self, key: tuple[str, bytes], limit: LimitSpec) -> Place:
        place = self._places.get(key)
        if place is None:
            place = self._places[key] = Place(key, self._known.get(limit.name, limit))
            place.ahead_us = 1_000 * self._paces.get(key, 0)
            # Fast rate limits are not replicated. After a failover, assume that the old primary had just started a job.
            if place.share_us and not place.is_slow and self._begun_at_ms:
                place.rest(self._begun_at_ms + place.share_us // 1_000)
        return place

    def _let_go(self, lane: Lane) -> None:
        lane.out -= 1
        self._drop(lane)

    def _drop(self, lane: Lane) -> None:
        """Remove `lane` and its pools if no job uses them."""
        if lane.out or lane.jobs or lane.waits_for is not None:
            return
        del self._lanes[lane.key]
        for place in lane.places:
            place.users -= 1
            self._forget(place)

    def _forget(self, place: Place) -> None:
        """Remove `pool` if no lane uses it. If it still has rate limiter state, try again when that state expires."""
        if not place.users and not place.watched_ms:
            over_at_ms = place.is_over_at_ms
            if over_at_ms <= self._now_ms:
                self._places.pop(place.key, None)
            else:
                self._look_at(place, over_at_ms)

    def take_tasks(self, tasks: Container[str]) -> list[JobId]:
        """Remove and return all ready jobs of `tasks`, whether admitted or not. The result may include stale ids."""
        taken = [job for job, lane in self._in_line.items() if lane.kind[0][0] in tasks]
        for job in taken:
            self._leave_line(job)
        for lane in self._lanes.values():
            if lane.kind[0][0] in tasks:
                taken += lane.jobs
                self.size -= len(lane.jobs)
                lane.jobs.clear()
        taken += [job for header, jobs, _ in self._arrived for job in jobs if header.task in tasks]
        self._arrived = [it for it in self._arrived if it[0].task not in tasks]
        return taken

    def prune(self) -> None:
        """Remove all stale ids from the lanes."""
        self.size = 0
        for lane in self._lanes.values():
            lane.jobs = deque([job for job in dict.fromkeys(lane.jobs) if self._is_ready(job)])
            self.size += len(lane.jobs)

    # --- inspection ---------------------------------------------------------------------------------------------------

    def __iter__(self) -> Iterator[JobId]:
        """Iterate over the jobs that are not admitted yet. Some ids may be stale."""
        for _, jobs, _ in self._arrived:
            yield from jobs
        for lane in self._lanes.values():
            yield from lane.jobs

    def waiting(self) -> dict[WorkKey, int]:
        """Count the jobs that are not admitted yet, by work key. Counts may include stale ids."""
        counts: dict[WorkKey, int] = {}
        for lane in self._lanes.values():
            if self._first(lane) is not None:
                counts[lane.kind[0]] = counts.get(lane.kind[0], 0) + len(lane.jobs)
        return counts

    def waiting_for(self) -> dict[str, int]:
        """Count the blocked jobs by the name of the limit that blocks them. Counts may include stale ids."""
        counts: dict[str, int] = {}
        for lane in self._lanes.values():
            if lane.waits_for is not None and self._first(lane) is not None:
                name = lane.waits_for.limit.name
                counts[name] = counts.get(name, 0) + len(lane.jobs)
        return counts

    def check(self, is_lent: Callable[[JobId], bool]) -> None:
        """Check the invariants of the limiter.

        Raises:
            Bug: Permits are miscounted, or a job would never be admitted.
        """
        held = dict.fromkeys(self._places.values(), 0)
        for lane in self._lent.values():
            for place in lane.places:
                held[place] += 1
        for place in held:
            if place.held != held[place] + len(place.kept):
                raise Bug(
                    f"limit {place.key} counts {place.held} permits, but {held[place]} jobs are assigned "
                    f"and {len(place.kept)} are retrying"
                )
        if not all(map(is_lent, self._lent)):
            raise Bug("an unassigned job holds a permit")
        if any(not (lane.out or lane.jobs or lane.waits_for) for lane in self._lanes.values()):
            raise Bug("an unused lane was not removed")
        if any(not (place.users or place.watched_ms) for place in self._places.values()):
            raise Bug("an unused permit pool was not removed")
        for lane in self._lanes.values():
            awaited, job = lane.waits_for, self._first(lane)
            if job is None or awaited in self._changed:
                continue
            # A rate limit may have opened since it admitted a job. That job is dispatched first, so the lane is not
            # stuck.
            if awaited is None or (lane.kind not in awaited.in_line and self._lets_in(awaited, lane.kind, job)):
                raise Bug(f"lane {lane.key} has waiting jobs, but no limit blocks it")
