"""Tests of the wire format: the layout of frames, the golden bytes of each message type, and invalid input.

`tests/unit/golden/` has one frame for each type. Other versions of zhero send these bytes, so a change that breaks one
of them breaks running clusters. For a new type, add a sample below and run this file with `ZHERO_REWRITE=1`. That
writes the missing and the changed files; review the diff before you commit it.

`tests/unit/golden_earlier/` has the bytes of a type from before a field was added, which earlier builds still send. The
same command adds to it. Never change or delete these files: they must stay readable as long as the protocol version is
supported.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, get_args

import pytest
from msgpack import packb, unpackb

from zhero._model.codec import frames as wire
from zhero._model.codec.encodings import RUN_MAX_COUNT
from zhero._model.codec.records import packer
from zhero._model.codec.type_ids import TYPE_IDS
from zhero._model.schema.columns import Columns
from zhero._model.schema.constraints import LimitHistory, LimitPause, LimitSpec, RateLimiterState, UniqueKey, UniqueRule
from zhero._model.schema.copies import CopyInfo, CopyState
from zhero._model.schema.entries import (
    Adopted,
    Assigned,
    BroadcastStarted,
    CancelRequested,
    CheckpointSaved,
    Delivered,
    Done,
    Due,
    Entry,
    Erased,
    FailedJobRemoved,
    HoldEnded,
    Imported,
    MarkedFailed,
    Moved,
    Orphaned,
    PrimaryRejoined,
    Put,
    Replaced,
    RetryAt,
    Revived,
    ScheduleAdvanced,
    ScheduleSet,
    ScheduleStopped,
    StepCompleted,
    TransferStarted,
    Unassigned,
    WorkerRejoined,
)
from zhero._model.schema.erasures import EraseJobs, ErasureState
from zhero._model.schema.exports import (
    BeginExport,
    CheckExport,
    CommitRestore,
    ExportPage,
    ExportState,
    FindRestore,
    MemberSnapshot,
    ReadExport,
    RestoreState,
    StageRestore,
)
from zhero._model.schema.gossip import (
    GetTaskTable,
    Heartbeat,
    IdentityInUse,
    IndirectPing,
    IndirectPong,
    IndirectProbe,
    IndirectProbeResult,
    MemberUpdates,
    Ping,
    Pong,
    SyncMembers,
    TaskTable,
    VoterInfo,
)
from zhero._model.schema.health import Death, MissingMember, ShardLoss
from zhero._model.schema.history import AskHistory, HistoryReplies, HistoryReply
from zhero._model.schema.ids import JobId, NodeId
from zhero._model.schema.limits import FRAME_MAX_BYTES, MESSAGES_MAX_COUNT, Limits
from zhero._model.schema.mail import Letter, LetterKind, Mailbox, NewJob
from zhero._model.schema.members import Incarnation, MemberInfo, MemberState, MemberUpdate, ShardId, ShardSummary
from zhero._model.schema.messages import (
    ActiveAssignment,
    ActiveAssignments,
    AppendEntries,
    AssignJobs,
    AssignmentBatch,
    AssignmentsMissing,
    BackupList,
    CannotStop,
    CheckAssignments,
    DropReplica,
    Frame,
    HandoffAccepted,
    HandoffChunk,
    HandoffRefused,
    IntakeAck,
    IntakeRecords,
    JobsInLine,
    JobsRejected,
    JobsTransferred,
    KnownLogs,
    Message,
    NoWork,
    OwnerAnnouncement,
    QueryAssignments,
    RecallJobs,
    Rejected,
    Relayed,
    ReplicaAck,
    ReplicaPosition,
    ReportsAcked,
    RequestHandoff,
    ReturnJobs,
    RunsFinished,
    RunsObsolete,
    RunsStarted,
    ShardMoved,
    SnapshotChunk,
    StartReplica,
    TransferJobs,
    WindowUpdate,
    WorkAvailable,
)
from zhero._model.schema.overrides import (
    GetOverrides,
    LimitOverride,
    ListOverrides,
    OverrideList,
    OverrideUpdates,
    OverrideUsage,
    SetLimit,
)
from zhero._model.schema.records import (
    BroadcastRecord,
    Chunk,
    JobProgress,
    JobRecord,
    RestoreReceipt,
    ScheduleState,
    StoredResult,
    UniqueWindow,
)
from zhero._model.schema.requests import (
    AbandonRequest,
    Accepted,
    ActionResult,
    Answer,
    AreIdsUnused,
    AwaitResult,
    Call,
    CancelJob,
    ChangeSchedule,
    ChildAction,
    ChildResult,
    ClientRequest,
    ClientResponse,
    ClusterStatus,
    CounterShare,
    CountJobs,
    DiscardFailedJob,
    Enqueue,
    EnqueueResults,
    FindJob,
    GetStats,
    GetStatus,
    Hello,
    JobCounts,
    JobList,
    JobOverrides,
    JobResult,
    Leave,
    LeaveResult,
    ListJobs,
    MailPage,
    MemberStats,
    MemberStatus,
    NewStep,
    PauseJobs,
    PeerRequest,
    PeerResponse,
    ReadMail,
    Refusal,
    Refused,
    RescheduleJob,
    RetryFailedJob,
    SaveCheckpoint,
    ScheduleInfo,
    SendMail,
    StartTask,
    Stats,
    StopTask,
    TendChildren,
    WakeJob,
    Welcome,
)
from zhero._model.schema.timestamps import Version
from zhero._model.schema.values import (
    Disposition,
    Failure,
    FinalReport,
    Header,
    JobInfo,
    JobState,
    Outcome,
    Pause,
    ProgressReport,
    Run,
    RunReport,
    Status,
    TaskSpec,
)
from zhero._model.schema.waits import MemoryWait
from zhero._model.schema.workflows import StepInput, StepSpec
from zhero._system.errors import ZheroError

GOLDEN = Path(__file__).parents[2] / "golden"
EARLIER = Path(__file__).parents[2] / "golden_earlier"
REWRITE = os.environ.get("ZHERO_REWRITE") == "1"

TAG = wire.cluster_tag("garden")
ME = Incarnation(NodeId(bytes(range(16))), 1_800_000_000_000, 1)
PEER = Incarnation(NodeId(b"\xff" * 16), 1_800_000_000_001, 0)
JOB = JobId(0x0123456789ABCDEF << 64 | 1)
MEMBER = MemberInfo(ME, "web-1", "tcp://127.0.0.1:7040", 4711, "0.1.0", "tcp://127.0.0.1:7041")
MEMBER_UPDATE = MemberUpdate(MEMBER, MemberState.SUSPECT, 3, 2)
FAILURE = Failure("ValueError", "no such user: Jürgen", "Traceback ...")
OUTCOME = Outcome(Status.SUCCEEDED, b"\xa2ok")
JOB_INFO = JobInfo(
    job=JOB,
    task="send_email",
    scope="any",
    state=JobState.RUNNING,
    priority=-5,
    params=b"\x81\xa2to\xa3ann",
    attempt=2,
    tries=1,
    enqueued_at_ms=1_800_000_000_100,
    run_at_ms=0,
    started_at_ms=1_800_000_000_200,
    primary=ME,
    node=PEER,
    parent=JobId(0),
    number=0,
    outcome=Outcome(Status.FAILED, b"", FAILURE),
    progress=ProgressReport(40, 200, "page 40"),
)
CARRIED = (("traceparent", "00-01-02-01"), ("user", "Jürgen"))
UNIQUE = UniqueKey(b"\x07" * 16, 60_000, True)
RULE = UniqueRule(("to",), "again", 60_000, 5_000, b"\x81\xa2to\xa3ann")
LIMIT = LimitSpec("send_email(to)", 3, "to", b"\xa0", True)
STEP = StepSpec(
    JOB, 3, (1, 2), (StepInput("pages", (1, 2), True), StepInput("page", (1,))), "page", True, True, 5, 1_000
)
HEADER = Header(
    "send_email",
    "any",
    -5,
    False,
    60_000,
    2,
    True,
    ("token", "key"),
    "order-7",
    "mail:send",
    CARRIED,
    (LIMIT,),
    UNIQUE,
    STEP,
)
SHARD_ID = ShardId("delayed", PEER, 7)
RUN = Run(JOB, HEADER, b"\x80", 2, 1, 3, 1_800_000_000_100, 12, b"\x28")
COLUMNS = Columns(["a", "b"], [b"\x01", b"\x02"], [(), (("tenant", "acme"),)], [1_000, 2_000], [0, -5])
BATCH = AssignmentBatch(
    [(JOB, b"\x80"), (JobId(8), b"")], HEADER, 2, 1, 3, 1_800_000_000_100, 12, b"\x28", columns=COLUMNS
)
REPORT = RunReport(JOB, 2, Disposition.RETRY, Outcome(Status.FAILED, b"", FAILURE), 5_000, True)
LETTER = Letter(
    LetterKind.QUEUED, JobId(3), "added", "a", b"\x01", None, 5, 2, start=NewJob(HEADER, b"\x80", 1), at_us=8, index=4
)
RECORD = JobRecord(
    JOB, HEADER, b"\x80", 1_800_000_000_100, JobState.ASSIGNED, 2, 1, ME, 0, 0, True, JobId(9), PEER, OUTCOME, True, 1
)
LIMITER_STATE = RateLimiterState("send_email(to)", b"\xa0", 1_800_000_000_500)
CHUNK = Chunk(
    headers=[HEADER],
    ready=[(JobId(1), bytes(16) + b"\x80")],
    delayed=[(JobId(2), bytes(16))],
    records=[RECORD],
    dead=[
        JobRecord(
            JobId(4),
            HEADER,
            b"\x80",
            1_800_000_000_100,
            JobState.DEAD,
            3,
            3,
            outcome=Outcome(Status.CRASHED),
            mailbox=Mailbox([LETTER]),
        )
    ],
    broadcasts=[BroadcastRecord(JobId(9), [(JOB, PEER)], [(ME, OUTCOME)])],
    schedules=[ScheduleState("tick", 1_000, True, 12, 1_800_000_001_000, JobId(5), True, "0 9 * * mon UTC")],
    occurrences=[(JobId(5), "tick", 12)],
    keyed=[JobId(2)],
    results=[
        StoredResult(
            JobId(6), OUTCOME, 1_800_000_000_400, 60_000, [(ME, OUTCOME)], UniqueWindow(b"\x07", 1_800_000_060_400)
        )
    ],
    keyed_ids=[(JobId(7), 1_800_000_000_400)],
    tombstones=[(JobId(10), 1_800_000_060_400)],
    epoch=3,
    limiter_states=[LIMITER_STATE],
    origins=[(JobId(1), 2**62, 40)],
    known_logs=[(2**62, 41)],
    progress=[JobProgress(JobId(11), Version(3, 39), b"\x01", 1, 2, Outcome(Status.FAILED))],
    limit_histories=[
        LimitHistory(
            "send_email(to)",
            b"\xa0",
            1_800_000_000_100,
            LimitPause(Version(3, 38), False, 1_800_000_030_000, 1_800_000_000_200, "send_email", b"\x80"),
        )
    ],
    restores=[RestoreReceipt(1_800_000_000_300, JobId(12), JobId(13))],
    transferred=[(JobId(14), 2**62, 38)],
    complete_logs=[2**62],
    forgotten_logs=b"\1\2",
    finished_transfers=[JobId(15)],
)

OVERRIDE = LimitOverride("customers", b"\x07", 20, 10, 1_000, 5, 1_800_000_000_000, 1_800_000_060_000, False)
CALLS: list[Call] = [
    Enqueue(
        "send_email",
        [(JOB, b"\x80"), (JobId(2**128 - 1), b"")],
        -5,
        False,
        30_000,
        True,
        "order-7",
        "mail:send",
        carried=CARRIED,
        unique=RULE,
        steps=[NewStep("read_page", b"\x80", STEP, 5, True, "pages:read")],
        result_step=1,
    ),
    CancelJob(JOB),
    WakeJob(JOB),
    RescheduleJob(JOB, 3_600_000, 5),
    AreIdsUnused([JOB]),
    EraseJobs([b"t" * 17], 1_800_000_000_000, True, [(ME.node, 1_799_999_999_000)]),
    RetryFailedJob(JOB, b"steps", 2),
    DiscardFailedJob(JOB),
    AwaitResult(JOB),
    ChangeSchedule("daily", b"\x80", JOB, JOB, "mail"),
    SaveCheckpoint(JOB, b"\x81\xa4page\x28", 4, 2),
    SendMail(JOB, [LETTER], Enqueue("cart", [(JOB, b"\x80")], keyed=True, key="7")),
    ReadMail(JOB, 3, 12345, True),
    TendChildren(ChildAction.RETRY, [(JOB, JobId(9))]),
    StopTask("tick"),
    StartTask("tick"),
    ListJobs("send_email", True, 100, queue="global", text="ann", children=(JOB,), tags=(("tenant", "acme"),)),
    FindJob(JOB, stack=True),
    CountJobs(),
    GetStats(True, "send_email"),
    GetStatus(),
    Leave(5_000, will_restart=True),
    BeginExport(JOB, True),
    CheckExport(JOB),
    ReadExport(JOB, PEER, 3),
    StageRestore(JOB, JobId(13), 2, b"\x91\x90", 500),
    CommitRestore(JOB, JobId(13), 3, 500),
    FindRestore(JOB),
    SetLimit("customers", b"\x07", 20, 10, 1_000, 5, 60_000, False),
    ListOverrides("customers", 100, 50, b"\x07"),
    AskHistory(b"request", MEMBER.incarnation),
    PauseJobs("send_email", b"\x81\xa1n\x07", 60_000, True, {"n": "7"}, queue="mail", tags=(("tenant", "acme"),)),
]
LOSS = ShardLoss(ShardId("delayed", PEER, 2), PEER, "web-2", 12, 1_800_000_000_000, awaits_journal=True)
PAUSE = Pause("send_email", b"\x81\xa1n\x07", 1_800_000_000_000, 1_800_000_060_000, True)
ANSWERS: list[Answer] = [
    Refused(Refusal.UNKNOWN_TASK, "no task send_mail; there is send_email"),
    Accepted([JOB]),
    ActionResult(True),
    JobResult(JOB, OUTCOME, [ChildResult(MEMBER, Outcome(Status.FAILED, b"", FAILURE))]),
    JobList([JOB_INFO], 7, stack="line 7"),
    JobCounts({"global": 1, "local": 0}),
    Stats(
        {"enqueued": 2},
        {"send_email": {"enqueued": 2}},
        ["web-2"],
        {"denied: wrong secret": 3},
        [MemberStats(MEMBER, {"send_email": {"enqueued": 2}}, {"send_email": [70, 0, 1, 1]})],
        [2, 0, 5, 1],
        shares=[CounterShare(ME, 1_800_000_000_500, {"send_email": {"enqueued": 2}})],
    ),
    ClusterStatus(
        [MemberStatus(MEMBER, True, 8, 3, ["send_email", "tick"])],
        {"global": 1},
        0,
        [ScheduleInfo("tick", 1_000, 12, None, True, "0 9 * * mon UTC", 1_800_000_001_000)],
        ["gone"],
        60_000,
        waits_ms=900,
        losses=[LOSS],
        held=2,
        full_disks=["web-2"],
        deaths=[Death(MEMBER, 1_800_000_000_600, True)],
        silent_seeds=["tcp://web-3:7040"],
    ),
    LeaveResult(1),
    ExportState([MemberSnapshot(ME, "web-1", True, [ME, PEER], ["own", "delayed"], 500)], ["web-2"]),
    ExportPage(CHUNK, "delayed", True, [PAUSE], ["web-2"]),
    RestoreState(JobId(13), 2),
    ErasureState(1_800_000_000_000, 3, ["web-1"], ["web-1", "web-2"], ["web-3"], [(ME.node, 1_799_999_999_000)]),
    OverrideList([OverrideUsage(OVERRIDE, LimitSpec("customers", 1), LimitSpec("customers", 20), 3, 4)], 1, ["web-2"]),
    MailPage([LETTER], 4, 54321, True),
    HistoryReplies([HistoryReply(MEMBER, b"reply")], ["web-2"]),
    EnqueueResults([JOB, JobId(7), JobId(8)], [0], [(2, Refused(Refusal.QUEUE_FULL, "full"))]),
]
MESSAGES: list[Message] = [
    AbandonRequest(3),
    GetOverrides([0, 2**62], 1),
    OverrideUpdates([OVERRIDE], 2),
    Hello(True, "0.5.0"),
    Welcome(MEMBER, 1_048_576, 1_800_000_000_300),
    Rejected("another cluster"),
    ClientRequest(1, CALLS[0]),
    ClientResponse(1, ANSWERS[0], True),
    Heartbeat(
        17,
        2,
        2**64 - 1,
        2**63,
        8,
        3,
        250,
        True,
        1_800_000_000_500,
        shards=(ShardSummary(ShardId("own", ME, 1), 5, (PEER.node,)),),
    ),
    Ping(5, wants_voters=True),
    Pong(5, [VoterInfo(PEER.node, 2, "tcp://web-2", False)]),
    IndirectPing(6, PEER),
    IndirectPong(6, PEER, True),
    IndirectProbe(7, PEER),
    IndirectProbeResult(7, PEER, False),
    MemberUpdates([MEMBER_UPDATE], [PEER], [JOB]),
    SyncMembers([MEMBER_UPDATE, MemberUpdate(MEMBER, MemberState.LEFT, 0, 1)], True),
    GetTaskTable(),
    TaskTable(
        [
            TaskSpec(
                "tick", frequency_ms=1_000, sensitive=("token",), function="clock:tick", limits=(LIMIT,), unique=RULE
            )
        ],
        4,
        0x0123456789ABCDEF,
        [PAUSE],
        [LOSS],
        missing=[MissingMember(PEER, 7, 1_800_000_000_000)],
        founded_at_ms=1_800_000_000_001,
    ),
    PeerRequest(8, CALLS[-2]),
    PeerResponse(8, ANSWERS[0], True),
    IdentityInUse(MEMBER),
    StartReplica(SHARD_ID, 41, 1_800_000_000_500),
    SnapshotChunk(SHARD_ID, CHUNK, True),
    AppendEntries(SHARD_ID, 42, [Assigned([JOB], ME, [LIMITER_STATE]), Due([])]),
    ReplicaAck(SHARD_ID, 43),
    BackupList(SHARD_ID, [ME, PEER]),
    DropReplica(SHARD_ID),
    ReplicaPosition(SHARD_ID, 43),
    QueryAssignments(9, SHARD_ID, 41, transferred=[(JOB, 2**62, 38)]),
    ActiveAssignments(
        9,
        [ActiveAssignment(RUN, True, REPORT), ActiveAssignment(RUN, False)],
        ShardId("own", ME, 1),
        True,
        final_report=FinalReport(PEER, [RUN.job], [REPORT]),
        has_handed_off=True,
        forgotten_logs=[2**62],
        transferred=[(JOB, 2**62, 38)],
    ),
    ShardMoved(SHARD_ID, ShardId("delayed", ME, 8)),
    OwnerAnnouncement(SHARD_ID),
    HandoffChunk(SHARD_ID, CHUNK, False, 1_800_000_000_500, 12),
    HandoffAccepted(SHARD_ID, ShardId("delayed", ME, 8)),
    HandoffRefused(SHARD_ID),
    KnownLogs(SHARD_ID, [7, 1 << 62]),
    JobsRejected(SHARD_ID, [JobId(7)]),
    Relayed(SHARD_ID.primary, SHARD_ID.primary, [KnownLogs(SHARD_ID, [7])], 3, 2, True),
    RequestHandoff(SHARD_ID),
    AssignJobs(SHARD_ID, [BATCH], True, 12, offered_total=9),
    RunsStarted(
        SHARD_ID,
        [JOB],
        [ProgressReport(40, 200, "page 40", MemoryWait("sleeping", "poll awaits", 9, True, 8), False)],
        [5_000],
    ),
    RunsFinished(SHARD_ID, [REPORT], 2),
    ReturnJobs(SHARD_ID, [JOB], None, check_index=41),
    ReportsAcked(SHARD_ID, [JOB]),
    RecallJobs(SHARD_ID, [JOB]),
    CannotStop(SHARD_ID, JOB),
    WindowUpdate(3, "", 9, [("publish", 1)]),
    NoWork(),
    WorkAvailable(),
    CheckAssignments(SHARD_ID, [JOB], 41),
    AssignmentsMissing(SHARD_ID, [JOB], 41),
    RunsObsolete(SHARD_ID, [JOB]),
    TransferJobs(Chunk(records=[RECORD], epoch=3), 1_800_000_000_500),
    JobsTransferred([JOB]),
    JobsInLine([JOB], True),
    IntakeRecords(SHARD_ID, [Put(HEADER, [(JOB, b"\x80")], 1_800_000_000_100, log_id=2**62, position=7)]),
    IntakeAck(SHARD_ID, 7),
]
ENTRIES: list[Entry] = [
    Put(HEADER, [(JOB, b"\x80"), (JobId(8), b"")], 1_800_000_000_100, 1_800_000_030_100, True, True, columns=COLUMNS),
    Due([JOB]),
    Assigned([JOB], PEER),
    Unassigned([JOB]),
    Orphaned([JOB, JobId(8)], [JOB]),
    Adopted([JOB], [2], PEER),
    Done([JOB], [OUTCOME], 1_800_000_000_400),
    Replaced(JOB, b"\x81\xa2to\xa3bob", 1_800_000_030_100, position=Version(3, 41)),
    RetryAt(JOB, Outcome(Status.FAILED, b"", FAILURE), 1_800_000_005_400, True, [LIMITER_STATE]),
    MarkedFailed(JOB, Outcome(Status.FAILED, b"", FAILURE), 1_800_000_000_400),
    CancelRequested(JOB),
    CheckpointSaved(JOB, b"\x81\xa4page\x28", position=Version(3, 42)),
    Delivered(JOB, [LETTER, Letter(LetterKind.OUTCOME, JobId(5), job=JOB, outcome=OUTCOME)], 9, [JobId(6)], 77),
    Revived(JOB, PEER, checkpoint=b"steps"),
    FailedJobRemoved(JOB),
    BroadcastStarted(JOB, [ME], [PEER], 1_800_000_000_100),
    ScheduleSet("tick", 1_000, True, 12, 1_800_000_001_000, "0 9 * * mon UTC", position=Version(3, 43)),
    ScheduleStopped("tick", Version(3, 44)),
    ScheduleAdvanced(Header("tick"), JobId(5), 13, 1_800_000_001_000, 1_800_000_002_000),
    Imported(SHARD_ID, CHUNK),
    Moved([JOB]),
    PrimaryRejoined(ME),
    WorkerRejoined(PEER, ME),
    HoldEnded([JOB]),
    TransferStarted([JOB]),
    Erased([JOB], 1_800_000_000_000),
]
SAMPLES: dict[type, Message] = {
    **{type(call): ClientRequest(1, call) for call in CALLS},
    **{type(answer): ClientResponse(1, answer) for answer in ANSWERS},
    **{type(message): message for message in MESSAGES},
    **{type(entry): AppendEntries(SHARD_ID, 44, [entry]) for entry in ENTRIES},
}
HELLO = Frame(ME, PEER, [Hello()])


def row_of(frame: Frame) -> list[Any]:
    """Return the raw msgpack array of an encoded frame."""
    row: list[Any] = unpackb(wire.encode(frame, TAG)[3:])
    return row


def bytes_of(row: Any) -> bytes:
    return b"zh\x01" + packb(row)


# --- types and golden bytes -------------------------------------------------------------------------------------------


def test_each_message_type_has_a_unique_number() -> None:
    kinds = {*get_args(Message), *get_args(Call), *get_args(Answer), *get_args(Entry)}
    assert kinds - {StepCompleted} == TYPE_IDS.keys()  # `StepCompleted` is encoded as `RetryAt`.
    assert len(set(TYPE_IDS.values())) == len(TYPE_IDS)
    assert all(0 <= number < 256 for number in TYPE_IDS.values())  # All numbers of one byte are taken.


def test_test_data_includes_a_sample_of_each_message_type() -> None:
    assert SAMPLES.keys() == TYPE_IDS.keys()


@pytest.mark.parametrize("kind", TYPE_IDS, ids=lambda kind: kind.__name__)
def test_encoding_matches_the_golden_bytes(kind: type) -> None:
    frame = Frame(ME, PEER, [SAMPLES[kind]])
    path = GOLDEN / f"{TYPE_IDS[kind]:02}_{kind.__name__}.bin"
    if REWRITE:
        written = wire.encode(frame, TAG)
        if path.exists() and path.read_bytes() != written:
            number = 1 + len(list(EARLIER.glob(f"{path.stem}.*.bin")))
            (EARLIER / f"{path.stem}.{number}.bin").write_bytes(path.read_bytes())
        path.write_bytes(written)
    golden = path.read_bytes()
    assert wire.encode(frame, TAG) == golden
    assert wire.decode(golden, TAG) == frame
    assert type(wire.decode(golden, TAG).sender) is Incarnation


def test_merged_call_has_the_carried_headers_as_its_last_column() -> None:
    call = Enqueue("t", [(JOB, b"")], merged=JobOverrides(["a"], [5], [(("trace", "1"),)]))
    assert [["a"], [5], [[["trace", "1"]]]] in row_of(Frame(ME, PEER, [ClientRequest(1, call)]))[3][0][2]


def test_every_golden_file_belongs_to_a_type() -> None:
    assert {path.name for path in GOLDEN.glob("*.bin")} == {
        f"{number:02}_{kind.__name__}.bin" for kind, number in TYPE_IDS.items()
    }


@pytest.mark.release
@pytest.mark.parametrize("path", sorted(EARLIER.glob("*.bin")), ids=lambda path: path.stem)
def test_frames_of_earlier_builds_decode_without_loss(path: Path) -> None:
    golden = path.read_bytes()
    frame = wire.decode(golden, TAG)
    (message,) = frame.messages
    kind = type(message)
    if isinstance(message, ClientRequest) and not path.name.startswith("01_"):
        kind = type(message.call)
    elif isinstance(message, ClientResponse) and not path.name.startswith("02_"):
        kind = type(message.answer)
    elif isinstance(message, AppendEntries) and not path.name.startswith("23_"):
        kind = type(message.entries[0])
    assert path.name.startswith(f"{TYPE_IDS[kind]:02}_{kind.__name__}.")
    assert extends(unpackb(golden[3:]), row_of(frame))


def test_description_of_a_copy_ends_with_the_positions_in_the_intake() -> None:
    pack, unpack = packer(CopyInfo, "copy")
    copy = CopyInfo(SHARD_ID, CopyState.FROZEN, 40, 39, False, True, 7, 6)
    row = unpackb(pack(copy))
    assert row[1:] == ["frozen", 40, 39, False, True, 7, 6]
    assert unpack(packb(row[:-2])) == replace(copy, intake_position=0, included_position=None)  # from zhero 0.5.0


def extends(earlier: Any, row: Any) -> bool:
    """Return whether `row` has all values of `earlier`, and differs only by fields added at the ends of arrays."""
    if not isinstance(earlier, list) or not isinstance(row, list):
        return bool(earlier == row)
    return len(earlier) <= len(row) and all(map(extends, earlier, row, strict=False))


# --- layout -------------------------------------------------------------------------------------------------------


def test_frame_is_a_header_and_an_array() -> None:
    data = wire.encode(Frame(ME, None, [Hello(), AbandonRequest(7)]), TAG)
    assert data[:3] == b"zh\x01"
    assert unpackb(data[3:]) == [TAG, [ME.node, ME.boot, ME.rejoin_count], None, [[4, False, ""], [3, 7]], [], 0, 0]
    assert wire.decode(data, TAG) == Frame(ME, None, [Hello(), AbandonRequest(7)])


def test_empty_frame_round_trips() -> None:
    frame = Frame(ME, PEER, [])
    assert wire.decode(wire.encode(frame, TAG), TAG) == frame


def test_cluster_tag_is_eight_bytes_and_case_sensitive() -> None:
    assert len(TAG) == 8
    assert TAG == wire.cluster_tag("garden") != wire.cluster_tag("Garden")


def test_frame_from_another_cluster_raises_a_cluster_mismatch_error() -> None:
    with pytest.raises(wire.WireCluster):
        wire.decode(wire.encode(HELLO, wire.cluster_tag("orchard")), TAG)


def test_frame_of_another_protocol_version_raises_a_version_error() -> None:
    for rest in (b"", b"\xc1", wire.encode(HELLO, TAG)[3:]):
        with pytest.raises(wire.WireVersion) as caught:
            wire.decode(b"zh\x02" + rest, TAG)
        assert caught.value.version == 2
        assert "2" in str(caught.value)


def test_unknown_fields_are_ignored() -> None:
    frame = Frame(ME, PEER, [ClientResponse(1, JobResult(JOB, OUTCOME, [ChildResult(MEMBER, OUTCOME)]))])
    row = row_of(frame)
    row.append("new in the frame")
    message = row[3][0]
    message.append("new in the response")
    answer = message[2]
    answer.append("new in the answer")
    answer[3][0].append({"new": "in the child result"})
    answer[2].append(["new in Outcome"])
    assert wire.decode(bytes_of(row), TAG) == frame


def test_missing_fields_take_their_defaults() -> None:
    row = row_of(Frame(ME, PEER, [ClientRequest(1, Enqueue("tick", [(JOB, b"\x80")]))]))
    call = row[3][0][2]
    del call[3:]
    assert wire.decode(bytes_of(row), TAG).messages == [ClientRequest(1, Enqueue("tick", [(JOB, b"\x80")]))]
    del call[2:]
    with pytest.raises(wire.WireInvalid, match="Enqueue"):
        wire.decode(bytes_of(row), TAG)


def test_lone_surrogates_are_sent_escaped() -> None:
    outcome = Outcome(Status.FAILED, b"", Failure("OSError", "no file caf\udce9", "é"))
    frame = Frame(ME, PEER, [ClientResponse(1, JobResult(JOB, outcome))])
    back = wire.decode(wire.encode(frame, TAG), TAG)
    escaped = Outcome(Status.FAILED, b"", Failure("OSError", "no file caf\\udce9", "é"))
    assert back.messages == [ClientResponse(1, JobResult(JOB, escaped))]


# --- lists of jobs ------------------------------------------------------------------------------------------------


def encoded_ids(jobs: list[JobId]) -> bytes:
    """Check that the ids round-trip, and return their encoded form."""
    message = ReportsAcked(SHARD_ID, jobs)
    sent: bytes = row_of(Frame(ME, PEER, [message]))[3][0][2]
    assert wire.decode(wire.encode(Frame(ME, PEER, [message]), TAG), TAG).messages == [message]
    return sent


def test_consecutive_ids_are_run_length_encoded() -> None:
    first = 7 << 64
    consecutive_ids = [JobId(first + index) for index in range(RUN_MAX_COUNT + 2)]
    assert (
        encoded_ids(consecutive_ids)
        == consecutive_ids[0].to_bytes(16)
        + bytes([RUN_MAX_COUNT - 1])
        + consecutive_ids[RUN_MAX_COUNT].to_bytes(16)
        + b"\x01"
    )
    assert encoded_ids(consecutive_ids[:1]) == consecutive_ids[0].to_bytes(16) + b"\x00"
    assert encoded_ids([]) == b""


def test_ids_in_any_order_round_trip() -> None:
    for jobs in ([5, 4, 3], [3, 5, 4], [3, 3], [1, 2, 4], [2**128 - 2, 2**128 - 1]):
        assert len(encoded_ids([JobId(job) for job in jobs])) == 17 * (1 if jobs[0] > 5 else len(jobs))


def test_id_range_beyond_128_bits_is_rejected() -> None:
    with pytest.raises(wire.WireInvalid, match="integer"):
        wire.encode(Frame(ME, PEER, [ReportsAcked(SHARD_ID, [JobId(2**128 - 1), JobId(2**128)])]), TAG)


def test_value_shared_by_all_rows_of_a_table_is_encoded_only_once() -> None:
    reports = [RunReport(JobId(index), 1, Disposition.DONE, OUTCOME) for index in range(1, 31)]
    table = row_of(Frame(ME, PEER, [RunsFinished(SHARD_ID, reports, None)]))[3][0][2]
    assert [len(column) for column in table[1:]] == [1] * 7
    reports[7].attempt = 2
    frame = Frame(ME, PEER, [RunsFinished(SHARD_ID, reports, None)])
    assert [len(column) for column in row_of(frame)[3][0][2][1:]] == [30] + [1] * 6
    assert wire.decode(wire.encode(frame, TAG), TAG) == frame


def test_equal_arguments_are_still_sent_separately_for_each_job() -> None:
    jobs = [(JobId(index), b"\x80") for index in range(1, 4)]
    table = row_of(Frame(ME, PEER, [AppendEntries(SHARD_ID, 1, [Put(HEADER, jobs, 1)])]))[3][0][3][0][2]
    assert table[1] == [b"\x80"] * 3


def test_consecutive_equal_outcomes_are_sent_once() -> None:
    jobs = [JobId(index) for index in range(1, 6)]
    outcomes = [OUTCOME, OUTCOME, Outcome(Status.CANCELLED), OUTCOME, OUTCOME]
    frame = Frame(ME, PEER, [AppendEntries(SHARD_ID, 1, [Done(jobs, outcomes, 1)])])
    assert [cell is None for cell in row_of(frame)[3][0][3][0][2]] == [False, True, False, False, True]
    assert wire.decode(wire.encode(frame, TAG), TAG) == frame


def test_decoder_accepts_tables_with_unknown_columns_or_without_optional_columns() -> None:
    frame = Frame(ME, PEER, [RunsFinished(SHARD_ID, [REPORT, REPORT], 3)])
    row = row_of(frame)
    row[3][0][2].append(["a column", "of a later version"])
    assert wire.decode(bytes_of(row), TAG) == frame
    del row[3][0][2][4:]  # Drop the delay and the later columns, which have defaults.
    assert wire.decode(bytes_of(row), TAG).messages == [
        RunsFinished(SHARD_ID, [replace(REPORT, delay_ms=0, pauses_limits=False)] * 2, 3)
    ]
    del row[3][0][2][3:]
    with pytest.raises(wire.WireInvalid, match="RunReport: expected a table"):
        wire.decode(bytes_of(row), TAG)


# --- limits -------------------------------------------------------------------------------------------------------


def test_frame_size_is_limited() -> None:
    def frame(size: int) -> Frame:
        return Frame(ME, PEER, [ClientRequest(1, Enqueue("tick", [(JOB, bytes(size))]))])

    spare = FRAME_MAX_BYTES - len(wire.encode(frame(FRAME_MAX_BYTES // 2), TAG)) + FRAME_MAX_BYTES // 2
    largest = wire.encode(frame(spare), TAG)
    assert len(largest) == FRAME_MAX_BYTES
    assert wire.decode(largest, TAG) == frame(spare)
    with pytest.raises(wire.WireInvalid, match="bytes"):
        wire.encode(frame(spare + 1), TAG)
    with pytest.raises(wire.WireInvalid, match="bytes"):
        wire.decode(largest + b"\x00", TAG)


def test_message_count_per_frame_is_limited() -> None:
    most = Frame(ME, PEER, [Hello()] * MESSAGES_MAX_COUNT)
    assert wire.decode(wire.encode(most, TAG), TAG) == most
    with pytest.raises(wire.WireInvalid, match="messages"):
        wire.encode(Frame(ME, PEER, [Hello()] * (MESSAGES_MAX_COUNT + 1)), TAG)
    row = row_of(most)
    row[3].append([4])
    with pytest.raises(wire.WireInvalid, match="messages"):
        wire.decode(bytes_of(row), TAG)


@pytest.mark.parametrize("element", [b"\x90", b"\x80", b"\x91\x90"])
def test_array_count_per_frame_is_limited(element: bytes) -> None:
    count = (FRAME_MAX_BYTES - 100) // len(element)
    data = wire.encode(HELLO, TAG)[:3] + b"\x92" + packb(TAG) + b"\xdd" + count.to_bytes(4) + element * count
    with pytest.raises(wire.WireInvalid, match="arrays"):
        wire.decode(data, TAG)


def test_largest_valid_frames_stay_below_the_array_limit() -> None:
    calls: list[Message] = [
        ClientRequest(number, Enqueue("greet", [(JobId(number << 70), b"\x91\x90" * 40)]))
        for number in range(MESSAGES_MAX_COUNT)
    ]
    jobs = [(JobId(number << 70), b"\x90") for number in range(Limits().batch_max_count)]
    for messages in (calls, [ClientRequest(1, Enqueue("greet", jobs))]):
        assert wire.decode(wire.encode(Frame(ME, PEER, messages), TAG), TAG).messages == messages


@pytest.mark.parametrize("number", [2**64, -(2**63) - 1])
def test_integer_beyond_64_bits_is_rejected(number: int) -> None:
    with pytest.raises(wire.WireInvalid, match="integer"):
        wire.encode(Frame(ME, PEER, [AbandonRequest(number)]), TAG)


@pytest.mark.parametrize("number", [2**64 - 1, -(2**63)])
def test_64_bit_integer_round_trips(number: int) -> None:
    frame = Frame(ME, PEER, [AbandonRequest(number)])
    assert wire.decode(wire.encode(frame, TAG), TAG) == frame


@pytest.mark.parametrize("number", [2**128, -1])
def test_job_id_beyond_128_bits_is_rejected(number: int) -> None:
    with pytest.raises(wire.WireInvalid, match="integer"):
        wire.encode(Frame(ME, PEER, [ClientRequest(1, CancelJob(JobId(number)))]), TAG)


# --- invalid input ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"z",
        b"zh",
        b"hz\x01\x90",
        b"zh\x01",
        b"zh\x01\xc1",
        b"zh\x01\xc0",
        b"zh\x01\x90",
        b"zh\x01\x91\xc0",
        b"zh\x01\x91\xa8" + b"a" * 8,
        b"zh\x01\x91\xc4\x07" + TAG[:7],
        b"zh\x01\xdd\xff\xff\xff\xff",
        b"zh\x01\xdf\xff\xff\xff\xff",
        b"zh\x01\xc6\xff\xff\xff\xff",
        b"zh\x01\x94\xc4\x08" + TAG + b"\x91" * 100_000,
        b"zh\x01\x91\xc4\x08" + TAG,
        b"zh\x01\x81\x90\x01",
        b"zh\x01\xc7\x0c\xff" + b"\xff" * 12,
        wire.encode(HELLO, TAG) + b"\x00",
        wire.encode(HELLO, TAG)[:-1],
    ],
    ids=lambda data: data[:16].hex() or "empty",
)
def test_malformed_bytes_are_rejected(data: bytes) -> None:
    with pytest.raises(wire.WireInvalid):
        wire.decode(data, TAG)


def set_field(*path: int, value: Any) -> Callable[[list[Any]], None]:
    """Return a function that sets a value at this index path in the first message. Index 0 is the type number."""

    def change(row: list[Any]) -> None:
        inner = row[3][0]
        for index in path[:-1]:
            inner = inner[index]
        inner[path[-1]] = value

    return change


ENQUEUE, ENDED, LISTED = ClientRequest(1, CALLS[0]), ClientResponse(1, ANSWERS[3]), ClientResponse(1, ANSWERS[4])
STATS, REFUSED = ClientResponse(1, ANSWERS[6]), ClientResponse(1, ANSWERS[0])
DONE = AppendEntries(SHARD_ID, 1, [Done([JOB, JobId(8)], [OUTCOME, OUTCOME], 1_800_000_000_400)])


@pytest.mark.parametrize(
    ("message", "change", "where"),
    [
        (ENQUEUE, set_field(0, value=99), "unknown type id"),
        (ENQUEUE, set_field(0, value=32), "unknown type id"),  # A call is not a message.
        (ENQUEUE, set_field(0, value="1"), "unknown type id"),
        (ENQUEUE, set_field(0, value=True), "unknown type id"),
        (ENQUEUE, set_field(0, value=[]), "unknown type id"),
        (ENQUEUE, set_field(2, 0, value=65), "ClientRequest.call: unknown type id"),  # An answer is not a call.
        (ENQUEUE, set_field(1, value="1"), "ClientRequest.ref"),
        (ENQUEUE, set_field(1, value=True), "ClientRequest.ref"),
        (ENQUEUE, set_field(1, value=1.0), "ClientRequest.ref"),
        (ENQUEUE, set_field(1, value=None), "ClientRequest.ref"),
        (ENQUEUE, set_field(2, value=[]), "ClientRequest.call"),
        (ENQUEUE, set_field(2, value={}), "ClientRequest.call"),
        (ENQUEUE, set_field(2, value=[32]), "Enqueue"),
        (ENQUEUE, set_field(2, 1, value=b"bytes"), "Enqueue.task"),
        (ENQUEUE, set_field(2, 2, value={}), "Enqueue.jobs"),
        (ENQUEUE, set_field(2, 2, value=[b""]), "Enqueue.jobs: expected a table"),
        (ENQUEUE, set_field(2, 2, 0, value=[b"j" * 16]), "Enqueue.jobs"),
        (ENQUEUE, set_field(2, 2, 0, value=b"j" * 16), "Enqueue.jobs"),
        (ENQUEUE, set_field(2, 2, 0, value=b"j" * 16 + b"\x20" + b"k" * 16 + b"\x00"), "range of consecutive"),
        (ENQUEUE, set_field(2, 2, 0, value=b"\xff" * 16 + b"\x01"), "range of consecutive"),
        (ENQUEUE, set_field(2, 2, 0, value=b"j" * 16 + b"\x00"), "columns of different lengths"),
        (ENQUEUE, set_field(2, 2, 0, value=b"j" * 16 + b"\x02"), "columns of different lengths"),
        (ENQUEUE, set_field(2, 2, 0, value=b""), "columns of different lengths"),
        # A column of bytes is never collapsed to one value.
        (ENQUEUE, set_field(2, 2, 1, value=[b"once"]), "columns of different lengths"),
        (ENQUEUE, set_field(2, 2, 1, value=None), "Enqueue.jobs"),
        (ENQUEUE, set_field(2, 2, 1, 1, value="text"), "Enqueue.jobs"),
        (ENQUEUE, set_field(2, 3, value="high"), "Enqueue.priority"),
        (ENQUEUE, set_field(2, 4, value=1), "Enqueue.announce"),
        (ENQUEUE, set_field(2, 6, value=None), "Enqueue.keyed"),
        (REFUSED, set_field(2, 1, value="because"), "Refused.reason"),
        (REFUSED, set_field(2, 1, value=[]), "Refused.reason"),
        (ENDED, set_field(2, 2, 2, value=1), "Failure: expected an array"),
        (ENDED, set_field(2, 3, value={}), "JobResult.children"),
        (ENDED, set_field(2, 3, 0, value=None), "ChildResult"),
        (ENDED, set_field(2, 3, 0, 0, 0, value=None), "MemberInfo.incarnation"),
        (ENDED, set_field(2, 3, 0, 0, 0, value=[b"n" * 16, 1]), "MemberInfo.incarnation"),
        (ENDED, set_field(2, 3, 0, 0, 0, 0, value=b"n" * 17), "MemberInfo.incarnation"),
        (LISTED, set_field(2, 1, 2, 0, value="some"), "JobInfo.scope"),
        (LISTED, set_field(2, 1, 3, 0, value=3), "JobInfo.state"),
        (LISTED, set_field(2, 1, 3, value=["ready", "ready"]), "columns of different lengths"),
        (LISTED, set_field(2, 1, 3, value=[]), "columns of different lengths"),
        (DONE, set_field(3, 0, 2, value=[None, ["lost"]]), "Done.outcomes"),
        (DONE, set_field(3, 0, 2, value=[["lost"], 0]), "Outcome"),
        (STATS, set_field(2, 1, value=[]), "Stats.totals"),
        (STATS, set_field(2, 1, value={b"enqueued": 1}), "Stats.totals"),
        (STATS, set_field(2, 2, value={"task": {"enqueued": "1"}}), "Stats.tasks"),
    ],
)
def test_invalid_field_is_named_in_the_error(message: Message, change: Callable[[list[Any]], None], where: str) -> None:
    row = row_of(Frame(ME, PEER, [message]))
    change(row)
    with pytest.raises(wire.WireInvalid, match=where):
        wire.decode(bytes_of(row), TAG)


@pytest.mark.parametrize(
    ("index", "value"),
    [(1, None), (1, []), (1, [b"short", 1, 0]), (2, 0), (2, [b"n" * 16, "1", 0]), (3, None), (3, {}), (3, [None])],
)
def test_invalid_frame_field_is_rejected(index: int, value: Any) -> None:
    row = row_of(HELLO)
    row[index] = value
    with pytest.raises(wire.WireInvalid):
        wire.decode(bytes_of(row), TAG)


def test_all_wire_errors_share_a_base_class() -> None:
    assert issubclass(wire.WireError, ZheroError)
    for error in (wire.WireInvalid, wire.WireVersion, wire.WireCluster):
        assert issubclass(error, wire.WireError)
