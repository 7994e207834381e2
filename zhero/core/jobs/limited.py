"""Which of the jobs that have limits may stand in line: at most so many at once, or so many starts in a span.

The home of such jobs is the owner of the delayed queue, so one shard counts for the whole cluster. Nothing is counted
beside the jobs: a job holds its *places* from the moment it is lent until it is not, and whoever takes the shard over
counts again what is lent. So a place can't get lost, and one that a dead member held is free when its job is.

A job that has to wait for a place holds up nobody. Jobs whose limits are the same in all respects (task, priority, and
the values of the params by which they are counted) form a *lane*. Of a lane only so many stand in line to be claimed
as there are places; the rest waits beside the line, and lanes that want the same places take turns.

```
  arrive ---> in a lane ----> in line ---> lent ---> ended
                ^  ^            |            |
                |  +-- full ----+            | (a retry, or its member is gone)
                +----------------------------+
```

Tasks that share a limit must not wait for one another's jobs that nobody can run. So places are not reserved for those
in line: each kind of work sends as many as could begin if it were alone, and who is claimed first has the place. The
others go back, in front of their lane.

Where starts are counted, a job waits until the next one is due, and `opens_at_ms` says when that is.

State: lanes and places that any job is in or holds. Invariant: a lane with jobs waits for a place that is full, or
that has just changed; then `settle` looks at it. Bound: the jobs of the shard.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from hashlib import blake2b
from heapq import heappop, heappush
from operator import attrgetter

from ...errors import Bug
from ..schema.values import Header, JobId, Limit, Pace, Work
from .places import Kind, Lane, Place, PlaceKey

VALUE_MAX_BYTES = 32
"""A longer value of a param is remembered by its hash."""

_IN_ORDER = attrgetter("in_order")

ReadParam = Callable[[bytes, str], bytes | None]
"""Encoded params, and the name of one -> its encoded value; None: it is not among them."""


def no_param(params: bytes, name: str) -> bytes | None:
    """Of an engine that can't read params: all are counted together."""
    return None


def _is_in_order(header: Header) -> bool:
    return True in map(_IN_ORDER, header.limits)


class Limited:
    """The jobs of a shard that have limits.

    Args:
        look: header and params of a live job; None: it has ended.
        is_ready: whether a job may be claimed.
        is_lent: whether a member has it.
        push: puts a job into the line.
        paces: until when limits rest, as copies know it.
        ready_at_ms: when a ready job became ready.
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
        self._kept: dict[JobId, Lane] = {}  # wait for their next try, and keep some of their places
        self._arrived: list[tuple[Header, list[JobId], bool]] = []  # since it was last settled
        self._adopted: list[JobId] = []
        self._refused: list[Lane] = []  # since it was last settled
        self._changed: dict[Place, None] = {}  # places that may be free for somebody who waits
        self._counts = False  # else all that is lent is still to be counted
        self._read: ReadParam = no_param
        self._known: Mapping[str, Limit] = {}  # by name, as tasks have them now
        self._now_ms = 0
        self._begun_at_ms = 0  # by another home before that; 0: there was none
        self._watched: list[tuple[int, PlaceKey]] = []  # places that open at that moment, if nothing is changed
        self.size = 0  # ids in lanes, stale ones included

    # --- what happens to jobs -------------------------------------------------------------------------------------

    def follow(self, known: Mapping[str, Limit]) -> None:
        """That is what limits allow from now on, by name; of those that no task has any more it is as it was."""
        self._known = known
        for place in self._places.values():
            limit = known.get(place.limit.name, place.limit)
            if limit != place.limit:
                place.follow(limit)
                self._changed[place] = None

    def arrive(self, header: Header, jobs: list[JobId], *, front: bool) -> None:
        """They are ready. `front`: they were claimed before, and came back."""
        self._arrived.append((header, jobs, front))

    def restore_order(self) -> None:
        """Sort the `in_order` lanes at the next `settle`: jobs have arrived from another shard in a different order."""
        self._is_out_of_order = True

    def adopt(self, job: JobId) -> None:
        """It turns out that a member has it: it holds its places, whether they were free or not."""
        if self._counts:
            self.leave(job)
            self._adopted.append(job)

    def leave(self, job: JobId, *, comes_back: bool = False, has_begun: bool = True) -> None:
        """It is not ready any more, or not lent. `comes_back`: it is to run again."""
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
        """It waits, and is about to get other params: it arrives anew, by these. A place that it keeps it has still."""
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
        """Whether a job that was in line may be lent; then it holds its places. Else it is in its lane again."""
        lane = self._in_line.pop(job, None)
        if lane is None:
            return True  # it has no limits
        full = None
        for place in lane.places:
            place.line_up(lane.kind, -1)
            if full is None and not place.is_free(job, self._now_ms):
                full = place
        if full is not None:
            lane.out -= 1
            lane.jobs.insert(lane.refused, job)  # behind those that were claimed before it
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

    def paces_of(self, jobs: Iterable[JobId]) -> list[Pace]:
        """Those of slow limits that these jobs have, which were claimed just now."""
        slow = {it: None for job in jobs if job in self._lent for it in self._lent[job].places if it.is_slow}
        return [it.pace for it in slow]

    def rest(self, job: JobId, until_ms: int) -> list[Pace]:
        """No job that has the limits of this one begins before that: those that pace it, or all if none does."""
        lane = self._lent.get(job)
        places = [] if lane is None else [it for it in lane.places if it.share_us] or lane.places
        for place in places:
            place.rest(until_ms)
            self._changed[place] = None
        return [it.pace for it in places]

    def hear_pace(self, key: PlaceKey, until_ms: int) -> None:
        """Starts were given away up to then. That is news where it comes from a journal, or from another home."""
        place = self._places.get(key)
        if place is not None and until_ms > place.is_over_at_ms:
            place.ahead_us = 1_000 * until_ms
            self._changed[place] = None

    # --- who is next ----------------------------------------------------------------------------------------------

    def is_settled(self, now_ms: int) -> bool:
        """Whether nothing has happened that could let anybody in."""
        self._now_ms = now_ms
        is_time = self._watched and self._watched[0][0] <= now_ms
        return not (self._arrived or self._changed or self._adopted or is_time)

    def opens_at_ms(self) -> int | None:
        """When a job that waits may begin; None: that is no question of time."""
        return self._watched[0][0] if self._watched else None

    def settle(
        self,
        read: ReadParam,
        lent: Callable[[], Iterable[JobId]],
        kept: Callable[[], Iterable[JobId]],
        *,
        inherits: bool,
    ) -> None:
        """Put those in line that there are places for.

        Args:
            read: reads a param.
            lent: all jobs that are, for the first time.
            kept: the same for those that wait for their next try.
            inherits: whether there was another home, or another life of this one: nobody knows then what began last.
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
            if opened is not None and opened.watched_ms == at_ms:  # else it is looked at at another time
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
            elif first:  # it has had its turn: others have waited for less long
                self._move_up(lane)
            self._changed[lane.waits_for or lane.places[0]] = None
        if common is not None:
            self._drop(common)  # if none of them is ready any more

    def _fill(self, place: Place) -> None:
        """Let in whoever waits for that place, as long as there is room; lanes take turns."""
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
        """Its next job may be claimed from now on."""
        lane.jobs.popleft()
        self.size -= 1
        lane.out += 1
        self._in_line[job] = lane
        for place in lane.places:
            place.line_up(lane.kind, 1)
        found = self._look(job) if _is_in_order(lane.header) else None
        self._push(lane.header if found is None else found[0], job)

    def _lets_in(self, place: Place, kind: Kind, job: JobId) -> bool:
        return place.is_free(job, self._now_ms, place.in_line.get(kind, 0))

    def _watch(self, place: Place) -> None:
        """Somebody waits for it, or it is to be forgotten then: look at it when it opens, if that is later."""
        if not place.ahead_us:
            return  # that is no question of time
        opens_at_ms = place.opens_at_ms(self._now_ms)
        if opens_at_ms > self._now_ms and not 0 < place.watched_ms <= opens_at_ms:
            self._look_at(place, opens_at_ms)

    def _look_at(self, place: Place, at_ms: int) -> None:
        place.watched_ms = at_ms
        heappush(self._watched, (at_ms, place.key))

    def _first(self, lane: Lane) -> JobId | None:
        """Its next job; what is stale on the way is dropped."""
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

    # --- lanes and places ----------------------------------------------------------------------------------------

    def _lane_of(self, job: JobId) -> Lane | None:
        found = self._look(job)
        return None if found is None or not found[0].limits else self._find(*found)

    def _find(self, header: Header, params: bytes) -> Lane:
        keys = tuple([(it.name, self._value(it, params) if it.by else b"") for it in header.limits])
        # Jobs keep their order even if different versions of the task's code enqueued them.
        work = (header.task, "") if _is_in_order(header) else header.work
        key = (work, header.priority), keys
        lane = self._lanes.get(key)
        if lane is None:
            places = [self._place(its, limit) for its, limit in zip(keys, header.limits, strict=True)]
            lane = self._lanes[key] = Lane(key, header, places)
            for place in places:
                place.users += 1
        return lane

    def _value(self, limit: Limit, params: bytes) -> bytes:
        value = self._read(params, limit.by)
        value = limit.default if value is None else value
        return value if len(value) <= VALUE_MAX_BYTES else b"#" + blake2b(value, digest_size=VALUE_MAX_BYTES).digest()

    def _place(self, key: tuple[str, bytes], limit: Limit) -> Place:
        place = self._places.get(key)
        if place is None:
            place = self._places[key] = Place(key, self._known.get(limit.name, limit))
            place.ahead_us = 1_000 * self._paces.get(key, 0)
            if place.share_us and not place.is_slow and self._begun_at_ms:
                place.rest(self._begun_at_ms + place.share_us // 1_000)
        return place

    def _let_go(self, lane: Lane) -> None:
        lane.out -= 1
        self._drop(lane)

    def _drop(self, lane: Lane) -> None:
        """Forget it, and its places, if nobody needs them."""
        if lane.out or lane.jobs or lane.waits_for is not None:
            return
        del self._lanes[lane.key]
        for place in lane.places:
            place.users -= 1
            self._forget(place)

    def _forget(self, place: Place) -> None:
        """If nobody needs it, and it would begin anew as it is."""
        if not place.users and not place.watched_ms:
            over_at_ms = place.is_over_at_ms
            if over_at_ms <= self._now_ms:
                self._places.pop(place.key, None)
            else:
                self._look_at(place, over_at_ms)

    def take_tasks(self, tasks: Container[str]) -> list[JobId]:
        """All jobs of these that are ready, in line or not, maybe stale: they are here no more."""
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
        """Drop every stale id."""
        self.size = 0
        for lane in self._lanes.values():
            lane.jobs = deque([job for job in dict.fromkeys(lane.jobs) if self._is_ready(job)])
            self.size += len(lane.jobs)

    # --- looking --------------------------------------------------------------------------------------------------

    def __iter__(self) -> Iterator[JobId]:
        """Those that are not in line, maybe stale."""
        for _, jobs, _ in self._arrived:
            yield from jobs
        for lane in self._lanes.values():
            yield from lane.jobs

    def waiting(self) -> dict[Work, int]:
        """What those want that are not in line -> how many, at most."""
        counts: dict[Work, int] = {}
        for lane in self._lanes.values():
            if self._first(lane) is not None:
                counts[lane.kind[0]] = counts.get(lane.kind[0], 0) + len(lane.jobs)
        return counts

    def waiting_for(self) -> dict[str, int]:
        """Name of a limit -> jobs that wait for it, at most."""
        counts: dict[str, int] = {}
        for lane in self._lanes.values():
            if lane.waits_for is not None and self._first(lane) is not None:
                name = lane.waits_for.limit.name
                counts[name] = counts.get(name, 0) + len(lane.jobs)
        return counts

    def check(self, is_lent: Callable[[JobId], bool]) -> None:
        """Raises:
        Bug: places are miscounted, or a job would wait for ever.
        """
        held = dict.fromkeys(self._places.values(), 0)
        for lane in self._lent.values():
            for place in lane.places:
                held[place] += 1
        for place in held:
            if place.held != held[place] + len(place.kept):
                raise Bug(
                    f"{place.held} jobs hold {place.key}, of which {held[place]} are lent, {len(place.kept)} kept"
                )
        if not all(map(is_lent, self._lent)):
            raise Bug("a job that is not lent holds a place")
        if any(not (lane.out or lane.jobs or lane.waits_for) for lane in self._lanes.values()):
            raise Bug("a lane is kept that nobody needs")
        if any(not (place.users or place.watched_ms) for place in self._places.values()):
            raise Bug("a place is kept that nobody needs")
        for lane in self._lanes.values():
            awaited, job = lane.waits_for, self._first(lane)
            if job is None or awaited in self._changed:
                continue
            # A place that opens with time has sent somebody into line already, who is claimed first.
            if awaited is None or (lane.kind not in awaited.in_line and self._lets_in(awaited, lane.kind, job)):
                raise Bug(f"jobs of {lane.key} wait for nothing")
