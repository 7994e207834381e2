"""The checker finds each kind of fault in a synthetic event file, and accepts sound histories."""

import json
from dataclasses import replace

import pytest

from tests.support.run_log import EventReader

from .findings import Known
from .scenarios import SCENARIOS
from .verdict import judge


def event(kind, at, process="a", **fields):
    return [{"event": kind, "at": at, "process": process, **fields}]


def accepted(key="1", at=1.0, expect="run", delay_s=0, task="job", **rules):
    return event("accepted", at, task=task, key=key, expect=expect, sent=at - 0.01, due=at + delay_s, **rules)


def run(key="1", at=2.0, process="a", outcome="done", length_s=0.5, task="job", **rules):
    name = f"{task} {key} {at}"
    start = event("start", at, process, run=name, task=task, key=key, **rules)
    return start + (event("end", at + length_s, process, run=name, outcome=outcome) if outcome else [])


def fault(at, process="a", duration_s=0):
    return event("fault", at, processes=[process], duration_s=duration_s)


def stop(at, process="a"):
    return event("stop", at, processes=[process], drain_s=4)


def state(stored=(), dead=(), **reports):
    return event("state", 101, stored=stored, dead=dead, **reports)


def ticks(*times):
    runs = [entry for at in times for entry in run(str(at), at, task="tick", length_s=0.01)]
    return event("schedule", 0, task="tick", pause_s=1) + runs


def received(receiver="cart.1", at=2.0, process="a"):
    return event("received", at, process, message="m", receiver=receiver)


def log(message):
    return event("log", 5, message=message)


DECLARED_DEAD = log("! member declared dead node=b node_id=1 cause=silent")
LEFT_BEHIND = log("! node stopped with jobs that will not run node=a jobs=3")
ONE = {"limit": ["one", 1]}
EXPIRING = accepted(expect="anything", expires_s=2)
HANDLER = {"task": "handler", "handles": "job"}
IN_ORDER = accepted("1", 1, in_order=True) + accepted("2", 1.5, in_order=True)
CANCELLED = (
    accepted(delay_s=4) + event("cancelling", 2, task="job", key="1") + event("cancelled", 2, task="job", key="1")
)
CRON = event("cron", 0, task="cron", period_s=60, wall=6030.0)
SAVED = run(outcome=None, resumed_from=0) + event("saved", 3, task="job", key="1", checkpoint=7) + fault(4)
MAY_FAIL = event("may_fail", 0.9, task="job", key="1")
DEAD_LETTER = run(outcome="planned") + state(dead=[["job", "1", "PlannedFailure"]])
SLOW_ENQUEUE = event("accepted", 8, task="job", key="1", expect="anything", sent=1, due=1)
SENT = event("sent", 1, message="m", must_be_read=False)
UNREAD = state(dead=[["zhero.message", "m", "MessageUnread"]])
MAY_BE_UNREAD = event("may_fail", 0.9, task="zhero.message", key="m")

FAULTY = {
    "message vanishes": ("lost", SENT),
    "message is received twice": ("repeated", SENT + received() + received("cart.2", 3)),
    "message is received again after a kill": ("repeated", SENT + received() + fault(2.1) + received("next.1", 5, "b")),
    "received message is reported": ("repeated", MAY_BE_UNREAD + SENT + received() + UNREAD),
    "message with start is reported": ("dead-letter", SENT + UNREAD),
    "parent waits for ever": ("stuck", state(parents=[["cart-1", "waiting for the child price"]])),
    "child is cancelled": ("cancelled", event("child_cancelled", 3, task="price", key="1")),
    "history lists a run twice": ("history", run(task="step") + event("job_history", 99, asked_at=99, keys=["1", "1"])),
    "job never runs": ("lost", accepted()),
    "job is killed and not restarted": ("lost", accepted() + run(outcome=None) + fault(3)),
    "stored job disappears": ("lost", accepted(expect="stored")),
    "failed job disappears": ("lost", accepted(expect="dead") + run(outcome="planned")),
    "broadcast misses a node": ("lost", accepted(expect="everywhere", targets=["a", "b"]) + run("1@a")),
    "job runs twice": ("repeated", run() + run(at=5, process="b")),
    "fault is on another node": ("repeated", run() + fault(2.2, "c") + run(at=5, process="b")),
    "job ended long before the fault": ("repeated", run() + fault(9) + run(at=10, process="b")),
    "stop does not drain": ("repeated", run(outcome="interrupted") + stop(2.2) + run(at=5, process="b")),
    "job fails for good": ("dead-letter", accepted() + run(outcome="failed") + state(dead=[["job", "1", "Error"]])),
    "only another job may fail": ("dead-letter", event("may_fail", 0.9, task="job", key="2") + DEAD_LETTER),
    "job starts early": ("early", accepted(delay_s=4) + run()),
    "expired job runs": ("late", EXPIRING + run(at=9)),
    "expired job runs before a fault": ("late", EXPIRING + run(at=9) + fault(20, "b")),
    "failure is not handled": ("lost", accepted(task="handler") + run(outcome="planned")),
    "success is handled as a failure": ("handler", run() + run(at=3, **HANDLER)),
    "failure is handled twice": ("handler", run(outcome="planned") + run(at=3, **HANDLER) + run(at=4, **HANDLER)),
    "cancelled job runs": ("revived", CANCELLED + run(at=6)),
    "paused job runs": ("revived", event("paused", 1, task="job") + run()),
    "removed schedule runs": ("revived", ticks(1, 50) + event("unscheduled", 2, task="tick")),
    "checkpoint goes back": ("checkpoint", SAVED + run(at=9, process="b", resumed_from=6)),
    "runs overlap": ("limit", run("1", **ONE) + run("2", 2.4, "b", **ONE)),
    "runs overlap in a deploy": ("limit", run(length_s=9, **ONE) + stop(3) + run("2", 8, "b", **ONE)),
    "starts come too fast": ("rate", [entry for n in range(6) for entry in run(str(n), 2 + n / 100, rate=2)]),
    "later job overtakes": ("order", IN_ORDER + run("2", 2) + run("1", 3)),
    "schedule stops": ("missed", ticks(1, 2)),
    "schedule has a gap": ("missed", ticks(1, 100.5)),
    "cron misses a minute": ("missed", CRON + run("6060", 30, task="cron")),
    "schedule runs too often": ("doubled", ticks(1, 1.1, *range(10, 102, 10), 100.6)),
    "cron repeats a minute": (
        "doubled",
        CRON + run("6060", 30, task="cron") + run("6060", 31, task="cron") + run("6120", 90, task="cron"),
    ),
    "request fails": ("error", event("error", 3, request="send", error="NotAccepted()")),
    "enqueue waits for a dead backup": ("held-up", SLOW_ENQUEUE + fault(1, "b")),
    "server does not exit": ("overdue", event("overdue", 3, instance="web1")),
    "server does not start": ("aborted", event("aborted", 3, reason="web1 exited")),
    "stopped node is declared dead": ("alarm", stop(1, "b") + fault(1, "c") + DECLARED_DEAD),
    "loss is reported without a cause": ("alarm", LEFT_BEHIND),
    "status shows a loss without a cause": ("alarm", state(losses=["b"])),
    "unknown warning": ("alarm", log("! something happened")),
}

SOUND = {
    "message is received": SENT + received(),
    "unread message is reported": MAY_BE_UNREAD + SENT + UNREAD,
    "step with a message runs again": SENT + received() + fault(2.1) + received(at=5, process="b"),
    "frozen copy receives a message": SENT + fault(2, duration_s=11) + received("x.1", 9, "b") + received(at=13.1),
    "history lists a run once": run(task="step") + event("job_history", 99, asked_at=99, keys=["1"]),
    "job runs once": accepted() + run(),
    "planned failure is retried": accepted() + run(outcome="planned") + run(at=4),
    "job fails as intended": MAY_FAIL + accepted(expect="dead") + DEAD_LETTER,
    "job fails as intended after its caller is killed": MAY_FAIL + fault(1, "b") + DEAD_LETTER,
    "killed run restarts": accepted() + run(outcome=None) + fault(2.2) + run(at=5, process="b"),
    "run ends just before a kill": accepted() + run() + fault(2.6) + run(at=5, process="b"),
    "run outlasts the drain": run(outcome="interrupted", length_s=5) + stop(2.5) + run(at=8, process="b"),
    "stored job is still there": accepted(expect="stored") + state(stored=[["job", "1"]]),
    "job starts before its deadline": EXPIRING + run(),
    "expired job does not run": EXPIRING,
    "job of a killed worker starts after its deadline": EXPIRING + fault(1.1, "b") + run(at=9),
    "failure is handled once": run(outcome="planned") + run(at=3, **HANDLER),
    "cancelled job does not run": CANCELLED,
    "broadcast target stops": accepted(expect="everywhere", targets=["a", "b"]) + run("1@a") + stop(1, "b"),
    "job resumes from its checkpoint": SAVED + run(at=9, process="b", resumed_from=7),
    "limited runs take turns": run("1", **ONE) + run("2", 2.6, "b", **ONE),
    "frozen run overlaps": run(length_s=12, **ONE) + fault(2.2, duration_s=11) + run("2", 9, "b", **ONE),
    "child of a frozen node starts late": (
        accepted() + fault(2, duration_s=12) + run(at=19, in_child=True) + run(at=20, process="b", in_child=True)
    ),
    "late starts bunch up": [entry for n, at in enumerate((4, 4, 4, 4, 4, 4.5)) for entry in run(str(n), at, rate=2)],
    "concurrent jobs have no order": (
        accepted("1", 1, in_order=True) + accepted("2", 1.005, in_order=True) + run("2", 2) + run("1", 3)
    ),
    "enqueue is frozen with its process": SLOW_ENQUEUE + fault(1, duration_s=7),
    "enqueue waits for a new owner": [{**entry, "task": "delayed"} for entry in SLOW_ENQUEUE] + fault(1, "b"),
    "schedule keeps running": ticks(*range(1, 102)),
    "killed node is declared dead": fault(1, "b") + DECLARED_DEAD,
}


@pytest.fixture
def verdict_of(tmp_path):
    def verdict_of(events, known=(), output="", loss=False):
        frame = event("begin", 0) + accepted(task="other") + run(task="other") + event("load_ended", 100) + state()
        (tmp_path / "events.jsonl").write_text("".join(json.dumps(entry) + "\n" for entry in frame + events))
        (tmp_path / "web1.out").write_text(output)
        return judge("test", replace(SCENARIOS["steady"], known=known, prompt="job", loss=loss), tmp_path)

    return verdict_of


@pytest.mark.parametrize("name", FAULTY)
def test_checker_reports_the_expected_violation_for_each_faulty_event_history(verdict_of, name):
    kind, events = FAULTY[name]
    verdict = verdict_of(events)
    assert (verdict.status, [finding.kind for finding in verdict.findings]) == ("FAIL", [kind])


@pytest.mark.parametrize("name", SOUND)
def test_history_without_faults_passes_the_checks(verdict_of, name):
    verdict = verdict_of(SOUND[name])
    assert verdict.status == "PASS", str(verdict)


def test_traceback_in_the_server_output_is_reported_as_a_violation(verdict_of):
    output = 'Exception in thread x:\nTraceback (most recent call last):\n  File "x.py", line 1\nKeyError: 1\n'
    assert [finding.text for finding in verdict_of([], output=output).findings] == [
        "traceback in the output of web1: KeyError: 1"
    ]


def test_unavoidable_loss_must_be_reported(verdict_of):
    assert [finding.kind for finding in verdict_of(stop(1), loss=True).findings] == ["unreported"]
    assert verdict_of(stop(1) + LEFT_BEHIND, loss=True).status == "PASS"


def test_lost_shard_must_appear_in_the_log_the_status_and_the_counter(verdict_of):
    assert [finding.kind for finding in verdict_of(fault(1, "b"), loss=True).findings] == ["unreported"] * 3
    reports = log("! shard lost node=b") + state(losses=["b"], lost_shards=1)
    assert verdict_of(fault(1, "b") + reports, loss=True).status == "PASS"


def test_known_failure_does_not_hide_other_violations(verdict_of):
    known = (Known("lost", "a reason", r"^job 1 "),)
    assert verdict_of(accepted("1"), known).status == "KNOWN"
    verdict = verdict_of(accepted("1") + accepted("2") + run(outcome="failed") + run(at=5, outcome="failed"), known)
    assert [(finding.kind, finding.text.split()[1]) for finding in verdict.findings] == [
        ("lost", "2"),
        ("repeated", "1"),
    ]


def test_scenario_that_recorded_no_events_fails(tmp_path):
    (tmp_path / "events.jsonl").touch()
    assert judge("test", SCENARIOS["steady"], tmp_path).status == "FAIL"


def test_event_reader_returns_a_line_only_when_the_line_is_complete(tmp_path):
    file = tmp_path / "events.jsonl"
    file.write_text('{"at": 1}\n{"at"')
    reader = EventReader(file)
    assert [entry.at for entry in reader.read_new()] == [1]
    with file.open("a") as stream:
        stream.write(": 2}\n")
    assert [entry.at for entry in reader.read_new()] == [2]


@pytest.mark.parametrize(("suspect", "kinds"), [("e112", ["alarm"]), ("b87d", ["alarm", "error"])])
def test_timeout_is_accepted_only_if_the_awaited_job_is_a_suspect_job(verdict_of, suspect, kinds):
    postponed = log(f"! job will retry task=job id={suspect} attempt=2 run_in=40733ms error=NodeDied: 2 members died")
    timeout = event("error", 30, request="read_result", error="TimeoutError('<Job e112 of job e112> did not finish')")
    # The warning is an alarm, because this scenario does not expect a suspect job.
    assert sorted(finding.kind for finding in verdict_of(postponed + timeout).findings) == kinds
