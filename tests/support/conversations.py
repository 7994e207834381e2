"""A manually driven engine (`Node`), and a player for transcripts of its behaviour.

A transcript is a text file. A line at the left margin is a command, which passes an input to the engine or advances
time. The indented lines below it list all effects of that command:

    → start     start a run
    → stop      stop a run if possible
    · ...       an event
    ← client    a message to a client; no other line involves a message
    reply       the immediate answer to the command
    reply to    the answer to an earlier command

`#` starts a comment. Jobs have the names that the transcript gives them. The occurrences of a periodic task are
`task.1`, `task.2` and so on, and the child of a broadcast job is `job@n1`. Times are shown relative to now. The
commands are the `on_*` methods of `Conversation`. `client NAME: COMMAND` sends a command in a frame from a client.

All invariants are checked after each command. Ticks and run reports are delivered twice, and the second must change
nothing. `ZHERO_REWRITE=1 pytest tests/conversations` writes the current output into the transcripts; review that change
as you would review code.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from random import Random

from zhero import __version__
from zhero._core.engine.engine import Engine
from zhero._model.codec.matching import earlier_unique_keys, read_param, unique_key
from zhero._model.rules.codec import NO_CODEC, NextCronTime, ParamsMatcher
from zhero._model.schema.effects import Effect, Emit, Reply, Send, Start, Stop
from zhero._model.schema.events import (
    EngineEvent,
    JobFinished,
    JobQueued,
    JobRetried,
    JobStarted,
    OwnerChanged,
    PeerMisbehaved,
    ReportIgnored,
    TaskMissing,
    TaskScheduled,
    TaskUnscheduled,
)
from zhero._model.schema.ids import NO_JOB, JobId, NodeId, child_job_id, keyed_id, occurrence_id
from zhero._model.schema.limits import Limits
from zhero._model.schema.members import Incarnation, MemberInfo
from zhero._model.schema.messages import Frame
from zhero._model.schema.payloads import ENCODED_NONE, NO_PARAMS
from zhero._model.schema.requests import (
    AbandonRequest,
    Accepted,
    ActionResult,
    Answer,
    AwaitResult,
    Call,
    CancelJob,
    ClientRequest,
    ClientResponse,
    ClusterStatus,
    CountJobs,
    DiscardFailedJob,
    Enqueue,
    FindJob,
    GetStats,
    GetStatus,
    Hello,
    JobCounts,
    JobList,
    JobResult,
    Leave,
    LeaveResult,
    ListJobs,
    Refused,
    RetryFailedJob,
    StartTask,
    Stats,
    StopTask,
)
from zhero._model.schema.values import Disposition, Failure, JobInfo, Outcome, Run, RunReport, Status, TaskSpec

START_MS = 1_000_000
ME = MemberInfo(Incarnation(NodeId(b"n1" * 8), 1, 0), "n1", "tcp://127.0.0.1:7001", 101, __version__)

SUCCESS = Outcome(Status.SUCCEEDED, ENCODED_NONE)
FAILURE = Outcome(Status.FAILED, failure=Failure("ValueError", "no"))


class Node:
    """A single engine with a manual clock and a record of its effects.

    There is one method for each input. The invariants are checked after every input.
    """

    def __init__(
        self,
        *specs: TaskSpec,
        capacity: int = 0,
        limits: Limits | None = None,
        start_ms: int = START_MS,
        calendar: NextCronTime = NO_CODEC.calendar,
        matches: ParamsMatcher = NO_CODEC.matches,
    ) -> None:
        self.now_ms = start_ms
        codec = replace(
            NO_CODEC,
            calendar=calendar,
            matches=matches,
            read_param=read_param,
            key_of=unique_key,
            earlier_keys_of=earlier_unique_keys,
        )
        self.engine = Engine(ME, limits or Limits(), self.now_ms, Random(1), codec=codec)
        self.runs: dict[JobId, Run] = {}  # The last run of each job.
        self.effects: list[Effect] = []  # The effects of the last input.
        self.all_effects: list[Effect] = []
        self.clients: dict[str, Incarnation] = {}
        self._ref = 0
        self._next_job = 1
        if specs:
            self.define(*specs)
        if capacity:
            self.capacity(capacity)

    # --- inputs ---------------------------------------------------------------------------------------------------

    def define(self, *specs: TaskSpec) -> list[Effect]:
        return self._record(self.engine.process.set_tasks(specs, self.now_ms))

    def capacity(self, count: int) -> list[Effect]:
        return self._record(self.engine.executor.set_capacity(count, self.now_ms))

    def ask(self, call: Call) -> Answer | None:
        """Make a call from the node's own process. Return the answer, or None if it is not immediate."""
        self._ref += 1
        self._record(self.engine.call(self._ref, call, self.now_ms))
        return next((item.answer for item in self.effects if isinstance(item, Reply) and item.ref == self._ref), None)

    @property
    def last_ref(self) -> int:
        return self._ref

    def send_from_client(
        self, client: str, *messages: ClientRequest | AbandonRequest | Hello | ClientResponse
    ) -> list[Effect]:
        """Deliver a frame with these messages from a client."""
        incarnation = self.clients.setdefault(client, Incarnation(NodeId(client.encode().ljust(16, b".")), 1, 0))
        return self._record(self.engine.receive(Frame(incarnation, None, list(messages)), self.now_ms))

    def enqueue(self, task: str, count: int = 1, delay_ms: int = 0, *, params: bytes = NO_PARAMS) -> list[JobId]:
        """Enqueue `count` jobs, assert that they are accepted, and return their ids."""
        jobs = [self.new_id() for _ in range(count)]
        answer = self.ask(Enqueue(task, [(job, params) for job in jobs], delay_ms=delay_ms))
        assert isinstance(answer, Accepted), answer
        return answer.jobs

    def new_id(self) -> JobId:
        job = JobId(self._next_job)
        self._next_job += 1
        return job

    def started(self, *jobs: JobId) -> list[Effect]:
        return self._record(self.engine.executor.handle_started(jobs, self.now_ms))

    def finished(
        self, job: JobId, disposition: Disposition = Disposition.DONE, outcome: Outcome | None = None, delay_ms: int = 0
    ) -> list[Effect]:
        """Report that the job's last run has finished."""
        return self.report(self.make_report(job, disposition, outcome, delay_ms))

    def make_report(
        self, job: JobId, disposition: Disposition = Disposition.DONE, outcome: Outcome | None = None, delay_ms: int = 0
    ) -> RunReport:
        if outcome is None:
            outcome = SUCCESS if disposition is Disposition.DONE else FAILURE
        return RunReport(job, self.runs[job].attempt, disposition, outcome, delay_ms)

    def report(self, *reports: RunReport) -> list[Effect]:
        """Deliver run reports twice, as an executor may, and assert that the second delivery is ignored."""
        effects = self._record(self.engine.executor.handle_finished(reports, self.now_ms))
        ignored = [Emit(ReportIgnored(report.job, report.attempt)) for report in reports]
        assert self.engine.executor.handle_finished(reports, self.now_ms) == ignored
        self.engine.check()
        return effects

    def cannot_stop(self, job: JobId) -> list[Effect]:
        return self._record(self.engine.executor.handle_cannot_stop(job, self.now_ms))

    def abandon_call(self, ref: int) -> None:
        self.engine.abandon_call(ref)
        self.engine.check()

    def tick(self, duration_ms: int = 0) -> list[Effect]:
        """Advance time and tick twice, as a runtime may, and assert that the second tick has no effects."""
        self.now_ms += duration_ms
        effects = self._record(self.engine.tick(self.now_ms))
        assert self.engine.tick(self.now_ms) == []
        return effects

    def set_wall_clock_offset(self, offset_ms: int) -> list[Effect]:
        """Set the wall clock to `offset_ms` ahead of the engine's clock."""
        return self._record(self.engine.process.set_wall_clock_offset(offset_ms, self.now_ms))

    def run_due_ticks(self) -> None:
        """Run all ticks that are due now, such as those of a long listing, and record them as one input."""
        effects = self.effects
        while self.engine.deadline_ms() == self.now_ms:
            effects = effects + self.engine.tick(self.now_ms)
        self._record(effects)

    def tick_until_due(self) -> list[Effect]:
        """Advance time to the engine's next deadline and tick."""
        deadline_ms = self.engine.deadline_ms()
        assert deadline_ms is not None
        return self.tick(max(0, deadline_ms - self.now_ms))

    def _record(self, effects: list[Effect]) -> list[Effect]:
        self.engine.check()
        self.effects = effects
        self.all_effects += effects
        for run in self.starts:
            self.runs[run.job] = run
        return effects

    # --- effects of the last input ------------------------------------------------------------------------------------

    @property
    def starts(self) -> list[Run]:
        return [run for effect in self.effects if isinstance(effect, Start) for run in effect.runs]

    @property
    def started_jobs(self) -> list[JobId]:
        return [run.job for run in self.starts]

    @property
    def stops(self) -> list[JobId]:
        return [effect.job for effect in self.effects if isinstance(effect, Stop)]

    @property
    def events(self) -> list[EngineEvent]:
        return [effect.event for effect in self.effects if isinstance(effect, Emit)]

    @property
    def answers(self) -> dict[int, Answer]:
        return {effect.ref: effect.answer for effect in self.effects if isinstance(effect, Reply)}

    @property
    def messages(self) -> list[object]:
        return [message for effect in self.effects if isinstance(effect, Send) for message in effect.frame.messages]

    # --- queries ------------------------------------------------------------------------------------------------------

    def queues(self) -> dict[str, int]:
        answer = self.ask(CountJobs())
        assert isinstance(answer, JobCounts)
        return {name: count for name, count in answer.queues.items() if count}

    def jobs(self, task: str | None = None, *, dead: bool = False) -> list[JobInfo]:
        answer = self.ask(ListJobs(task, dead))
        assert isinstance(answer, JobList)
        return answer.jobs

    def find(self, job: JobId) -> JobInfo | None:
        answer = self.ask(FindJob(job))
        return answer.jobs[0] if isinstance(answer, JobList) else None

    def status(self) -> ClusterStatus:
        answer = self.ask(GetStatus())
        assert isinstance(answer, ClusterStatus)
        return answer

    def stats(self) -> dict[str, int]:
        answer = self.ask(GetStats())
        assert isinstance(answer, Stats)
        return {name: count for name, count in answer.totals.items() if count}


class Conversation:
    """An interpreter of transcript commands. The method `on_X` implements the command `X`."""

    def __init__(self) -> None:
        self.node = Node()
        self._specs: dict[str, TaskSpec] = {}
        self._ids: dict[str, JobId] = {}
        self._names: dict[JobId, str] = {}
        self._commands: dict[object, str] = {}  # The command that each caller issued.
        self._client = ""
        self._client_ref = 0
        self._output: list[str] = []

    def lines_of(self, command: str) -> Iterator[str]:
        """Run a command and yield its output lines."""
        origin = command
        self._client = ""
        if command.startswith("client "):
            name, _, command = command.removeprefix("client ").partition(":")
            self._client = name.strip()
        words = command.split()
        self.node.effects = []
        self._output.clear()
        self._current_command = origin
        getattr(self, f"on_{words[0]}")(words[1:])
        yield from self._output
        yield from (line for effect in self.node.effects for line in self._format_effect(effect))

    # --- names ----------------------------------------------------------------------------------------------------

    def _name(self, job: JobId, name: str) -> JobId:
        self._ids[name], self._names[job] = job, name
        child = child_job_id(job, ME.incarnation.node)
        self._ids[f"{name}@n1"], self._names[child] = child, f"{name}@n1"
        return job

    def _name_occurrences(self, spec: TaskSpec) -> None:
        base = self.node.now_ms // spec.frequency_ms
        for number in range(1, 100):
            self._name(occurrence_id(spec.name, base + number), f"{spec.name}.{number}")

    def _job(self, name: str) -> JobId:
        job = self._ids.get(name)
        return job if job is not None else self._name(self.node.new_id(), name)

    # --- commands -------------------------------------------------------------------------------------------------

    def on_tasks(self, words: list[str]) -> None:
        """`tasks NAME[:OPTION]...`: set all tasks of the node.

        The options are all, every=MS, fixed_rate, at_once, keep=MS, once (stop the schedule on error), priority=N and
        quiet.
        """
        specs: list[TaskSpec] = []
        for word in words:
            name, *options = word.split(":")
            given = dict(option.partition("=")[::2] for option in options)
            spec = TaskSpec(
                name,
                "all" if "all" in given else "any",
                int(given.get("every", 0)),
                "fixed_rate" in given,
                "at_once" in given,
                "quiet" not in given,
                int(given.get("priority", 0)),
                int(given.get("keep", 60_000)),
                "once" not in given,
            )
            specs.append(spec)
            if spec.frequency_ms and name not in self._specs:
                self._name_occurrences(spec)
            self._specs[name] = spec
        self.node.define(*specs)

    def on_limits(self, words: list[str]) -> None:
        """`limits NAME=VALUE...`: set fields of `Limits`. This must be the first command."""
        changes = {name: int(value) for name, _, value in (word.partition("=") for word in words)}
        self.node = Node(limits=replace(Limits(), **changes))

    def on_capacity(self, words: list[str]) -> None:
        """`capacity N`: set how many unfinished jobs the executor wants to hold."""
        self.node.capacity(int(words[0]))

    def on_enqueue(self, words: list[str]) -> None:
        """`enqueue TASK JOB... [in=MS] [priority=N] [quiet] [keyed] [bytes=N]`: `keyed` makes each name a custom id."""
        task, *rest = words
        given = dict(word.partition("=")[::2] for word in rest if "=" in word or word in ("quiet", "keyed"))
        names = [word for word in rest if word.partition("=")[0] not in given]
        keyed = "keyed" in given
        for name in names if keyed else ():
            self._name(keyed_id(task, name), name)
        params = bytes(int(given["bytes"])) if "bytes" in given else NO_PARAMS
        self._call(
            Enqueue(
                task,
                [(self._job(name), params) for name in names],
                int(given["priority"]) if "priority" in given else None,
                False if "quiet" in given else None,
                int(given.get("in", 0)),
                keyed,
            )
        )

    def on_started(self, words: list[str]) -> None:
        """`started JOB...`: report that the executor has started the jobs."""
        self.node.started(*map(self._job, words))

    def on_finished(self, words: list[str]) -> None:
        """`finished JOB=RESULT...`: report finished runs in one batch.

        RESULT is done, failed, timed_out, crashed, discarded, cancelled, retry+MS or snooze+MS. `JOB#N=RESULT` reports
        attempt N instead of the last attempt.
        """
        self.node.report(*map(self._report, words))

    def _report(self, word: str) -> RunReport:
        name, _, end = word.partition("=")
        name, _, attempt = name.partition("#")
        end, _, delay = end.partition("+")
        dispositions = {"done": Disposition.DONE, "retry": Disposition.RETRY, "snooze": Disposition.SNOOZE}
        disposition = Disposition.CANCELLED if end == "cancelled" else dispositions.get(end, Disposition.DEAD)
        outcome = (
            SUCCESS if end == "done" else FAILURE if end in ("failed", "retry", "snooze") else Outcome(Status(end))
        )
        job = self._job(name)
        report = RunReport(job, int(attempt or 0), disposition, outcome, int(delay or 0))
        return report if attempt else replace(report, attempt=self.node.runs[job].attempt)

    def on_cannot_stop(self, words: list[str]) -> None:
        """`cannot_stop JOB`: report that the executor cannot stop the run."""
        self.node.cannot_stop(self._job(words[0]))

    def on_tick(self, words: list[str]) -> None:
        """`tick +MS`: advance time and tick."""
        self.node.tick(int(words[0]))

    def on_deadline(self, words: list[str]) -> None:
        """`deadline`: show the time until the engine needs its next tick."""
        at_ms = self.node.engine.deadline_ms()
        self._output.append("none" if at_ms is None else f"in {at_ms - self.node.now_ms}")

    def on_cancel(self, words: list[str]) -> None:
        self._call(CancelJob(self._job(words[0])))

    def on_await(self, words: list[str]) -> None:
        self._call(AwaitResult(self._job(words[0])))

    def on_retry(self, words: list[str]) -> None:
        self._call(RetryFailedJob(self._job(words[0])))

    def on_discard(self, words: list[str]) -> None:
        self._call(DiscardFailedJob(self._job(words[0])))

    def on_find(self, words: list[str]) -> None:
        self._call(FindJob(self._job(words[0])))

    def on_stop(self, words: list[str]) -> None:
        """`stop TASK`: stop the task's schedule."""
        self._call(StopTask(words[0]))

    def on_start(self, words: list[str]) -> None:
        """`start TASK`: restart the task's schedule."""
        self._call(StartTask(words[0]))

    def on_list(self, words: list[str]) -> None:
        """`list [TASK] [dead] [limit=N]`: list jobs."""
        limits = [int(word.partition("=")[2]) for word in words if word.startswith("limit=")]
        tasks = [word for word in words if word in self._specs]
        self._call(ListJobs(tasks[0] if tasks else None, "dead" in words, limits[0] if limits else 0))

    def on_count(self, words: list[str]) -> None:
        self._call(CountJobs())

    def on_stats(self, words: list[str]) -> None:
        self._call(GetStats())

    def on_status(self, words: list[str]) -> None:
        self._call(GetStatus())

    def on_leave(self, words: list[str]) -> None:
        """`leave MS`: shut the node down within this time."""
        self._call(Leave(int(words[0])))

    def on_hello(self, words: list[str]) -> None:
        self.node.send_from_client(self._client, Hello(True, __version__))

    def on_give_up(self, words: list[str]) -> None:
        """`give_up COMMAND`: stop waiting for the answer to an earlier command."""
        command = " ".join(words)
        caller_key = next(caller for caller, origin in self._commands.items() if origin.rpartition(": ")[2] == command)
        if isinstance(caller_key, int):
            self.node.abandon_call(caller_key)
        else:
            assert isinstance(caller_key, tuple)
            self.node.send_from_client(self._client, AbandonRequest(caller_key[1]))

    def on_again(self, words: list[str]) -> None:
        """`again`: repeat the client's last request with the same ref."""
        self.node.send_from_client(self._client, self._last_request)

    def _call(self, call: Call) -> None:
        if self._client:
            self._client_ref += 1
            self._commands[self._client, self._client_ref] = self._current_command
            self._last_request = ClientRequest(self._client_ref, call)
            self.node.send_from_client(self._client, self._last_request)
            if isinstance(call, ListJobs):
                self.node.run_due_ticks()
        else:
            self._commands[self.node.last_ref + 1] = self._current_command
            self.node.ask(call)

    # --- formatting ---------------------------------------------------------------------------------------------------

    def _format_effect(self, effect: Effect) -> Iterator[str]:
        match effect:
            case Start(runs):
                for run in runs:
                    yield f"→ start {self._format_run(run)}"
            case Stop(job):
                yield f"→ stop {self._names[job]}"
            case Reply(ref, answer):
                origin = self._commands[ref]
                yield from _with_prefix(
                    "reply" if origin == self._current_command else f"reply to “{origin}”", self._format_answer(answer)
                )
            case Send(to, frame):
                client = next(name for name, incarnation in self.node.clients.items() if incarnation == to)
                for message in frame.messages:
                    yield from self._format_message(client, message)
            case Emit(event):
                yield f"· {self._format_event(event)}"

    def _format_message(self, client: str, message: object) -> Iterator[str]:
        if isinstance(message, ClientResponse):
            origin = self._commands[client, message.ref]
            to = "" if origin == self._current_command or self._current_command.endswith("again") else f" to “{origin}”"
            yield from _with_prefix(
                f"← {client}{' (more follows)' if message.more else ''}{to}", self._format_answer(message.answer)
            )
        else:
            yield f"← {client} {type(message).__name__}"

    def _format_run(self, run: Run) -> str:
        words = [self._names[run.job], run.header.task, f"attempt={run.attempt}"]
        if run.tries != run.attempt:
            words.append(f"tries={run.tries}")
        return " ".join(words)

    def _format_answer(self, answer: Answer) -> list[str]:
        match answer:
            case Refused(reason, detail):
                return [f"refused {reason.value}: {self._replace_ids(detail)}"]
            case Accepted(jobs):
                return ["accepted " + " ".join(self._names[job] for job in jobs)]
            case ActionResult(done):
                return ["done" if done else "no change"]
            case JobResult(job, outcome, children):
                lines = [f"finished {self._names[job]} {_outcome(outcome)}"]
                return lines + [f"{child.member.name} {_outcome(child.outcome)}" for child in children or ()]
            case JobList(jobs, total):
                return [f"listed {len(jobs)} of {total}", *(self._format_info(info) for info in jobs)]
            case JobCounts(queues):
                return ["counted " + _counts(queues)]
            case Stats(totals):
                return ["stats " + _counts(totals)]
            case ClusterStatus():
                return [
                    f"status {_counts(answer.queues)} dead={answer.dead} missing={','.join(answer.missing) or '-'}",
                    *(
                        f"{item.member.name} owner={item.owner} slots={item.slots} busy={item.busy}"
                        for item in answer.members
                    ),
                    *(
                        f"schedule {schedule.task} every={schedule.frequency_ms} "
                        + (
                            "stopped"
                            if schedule.stopped
                            else "waits"
                            if schedule.due_in_ms is None
                            else f"in={schedule.due_in_ms}"
                        )
                        for schedule in answer.schedules
                    ),
                ]
            case LeaveResult(lost):
                return [f"left lost={lost}"]

    def _replace_ids(self, text: str) -> str:
        """Replace the job ids in a text with their names."""
        return " ".join(
            self._names.get(JobId(int(item, 16)), item) if len(item) == 32 else item for item in text.split()
        )

    def _format_info(self, info: JobInfo) -> str:
        words = [self._names[info.job], info.task, info.state.value, f"attempt={info.attempt}", f"tries={info.tries}"]
        if info.run_at_ms > self.node.now_ms:
            words.append(f"in={info.run_at_ms - self.node.now_ms}")
        if info.parent != NO_JOB:
            words.append(f"child of {self._names[info.parent]}")
        if info.outcome is not None:
            words.append(f"({_outcome(info.outcome)})")
        return " ".join(words)

    def _format_event(self, event: EngineEvent) -> str:
        match event:
            case JobQueued(job, task, announce, run_in_ms):
                return f"queued {self._names[job]} {task} in={run_in_ms}{_quiet(announce)}"
            case JobStarted(job, task, announce, attempt):
                return f"started {self._names[job]} {task} attempt={attempt}{_quiet(announce)}"
            case JobRetried(job, task, announce, attempt, run_in_ms, snoozed):
                verb = "snoozed" if snoozed else "retried"
                return f"{verb} {self._names[job]} {task} attempt={attempt} in={run_in_ms}{_quiet(announce)}"
            case JobFinished(job, task, announce, attempt, status):
                return f"finished {self._names[job]} {task} attempt={attempt} {status.value}{_quiet(announce)}"
            case TaskScheduled(task, run_in_ms):
                return f"scheduled {task} in={run_in_ms}"
            case TaskUnscheduled(task, reason):
                return f"unscheduled {task}: {reason}"
            case TaskMissing(task, waiting):
                return f"missing {task} waiting={waiting}"
            case ReportIgnored(job, attempt):
                return f"ignored a report {self._names[job]} attempt={attempt}"
            case PeerMisbehaved(_, detail):
                return f"misbehaved: {detail}"
            case OwnerChanged(owner, epoch):
                return f"owner {owner.name} epoch={epoch}"
            case _:
                raise AssertionError(f"unexpected event on a single node: {event}")


def _with_prefix(prefix: str, lines: Sequence[str]) -> Iterator[str]:
    yield f"{prefix}: {lines[0]}"
    yield from (f"    {line}" for line in lines[1:])


def _outcome(outcome: Outcome) -> str:
    return outcome.status.value + (f" {outcome.failure.kind}" if outcome.failure is not None else "")


def _counts(counts: dict[str, int]) -> str:
    return " ".join(f"{name}={count}" for name, count in counts.items() if count) or "nothing"


def _quiet(announce: bool) -> str:
    return "" if announce else " (quiet)"


def play(transcript: str) -> str:
    """Run the commands of a transcript, and return it with the engine's current output."""
    conversation = Conversation()
    lines: list[str] = []
    for line in transcript.splitlines():
        if line.startswith(" "):
            continue
        lines.append(line)
        if line and not line.startswith("#"):
            lines += (f"    {output_line}" for output_line in conversation.lines_of(line))
    return "\n".join(lines) + "\n"
