"""The situations that simulations must cover, such as a retry or a full disk.

`Simulation.coverage` counts how often each situation occurs, under the names that are listed here. A checker can find
bugs only in situations that occur. A run of many simulations therefore fails if one of these counters stays at zero.

The same counter records how often each exemption was used, so that an exemption that is too wide becomes visible.
"""

from collections import Counter

EXEMPTION_PREFIX = "exempt: "


def count_exemption(coverage: Counter[str], violation: str, cause: str) -> None:
    """Record that a checker has accepted an apparent `violation`, because of the fault that `cause` describes."""
    coverage[f"{EXEMPTION_PREFIX}{violation} ({cause})"] += 1


def exemptions_in(coverage: Counter[str]) -> list[tuple[str, int]]:
    """Return each exemption that was used, with the number of uses, sorted by name."""
    used = [(name, count) for name, count in coverage.items() if name.startswith(EXEMPTION_PREFIX)]
    return sorted((name.removeprefix(EXEMPTION_PREFIX), count) for name, count in used)


COMMON_SITUATIONS = (
    "retry",
    "snooze",
    "dead",
    "revived",
    "discarded",
    "late report ignored",
    "cancel: waiting",
    "cancel: delayed",
    "cancel: assigned",
    "cancel: broadcast",
    "cancel answered late",
    "cannot stop",
    "batch",
    "flood",
    "same id twice",
    "broadcast",
    "occurrence",
    "occurrence overdue by periods",
    "occurrence overran its period",
    "occurrence cancelled",
    "occurrence skipped by a busy member",
    "occurrence awaited",
    "period changed",
    "task removed",
    "job of a removed task",
    "task stopped",
    "task stopped while it ran",
    "task stopped by an error",
    "task started",
    "refused: unknown_task",
    "refused: queue_full",
    "refused: too_large",
    "refused: params_invalid",
    "refused: already_queued",
    "refused: leaving",
    "too many waiters",
    "result forgotten",
    "left",
    "caller gave up",
    "client repeats",
    "client gave up",
    "client vanished",
    "connection lost",
    "garbage",
    "garbage refused",
    "invalid message",
    "several messages in a frame",
    "frame sent twice",
    "frame lost",
    "welcome",
    "pause",
    "tick early",
    "tick twice",
    "tick late",
    "no slots",
    "enqueue before joining",
    "crash",
    "crash between two effects",
    "restart at the same endpoint",
    "leave",
    "join of a new node",
    "loop blocked",
    "heartbeat from a blocked loop",
    "lagging",
    "no longer lagging",
    "whole host frozen",
    "cut",
    "one-way cut",
    "split",
    "bridge",
    "flap",
    "swizzle",
    "connections lost",
    "false hint",
    "firewall",
    "probe refused by a firewall",
    "stale frame",
    "resent after a reconnect",
    "sequenced message resent",
    "heartbeat dropped",
    "heartbeat from an unknown node",
    "join request",
    "member lists compared",
    "probe refused",
    "probe accepted",
    "probe without an answer",
    "indirect ping",
    "indirect probe",
    "disconnect never reported",
    "disconnect reported late",
    "joined",
    "suspected",
    "refuted",
    "died: refused",
    "died: silent",
    "died: told",
    "died: replaced",
    "rejoined",
    "leave message received",
    "unconfirmed after a pause",
    "confirmed",
    "cluster-wide query",
    "cluster-wide query answered",
    "reply names unresponsive members",
    "agreed after faults",
    "job ran elsewhere",
    "broadcast to several members",
    "takeover",
    "takeover with jobs",
    "owner change",
    "two owners met",
    "handoff on shutdown",
    "reconcile",
    "not accepted",
    "job lost with all its replicas",
)
"""Situations that must occur at least once in a run of `COVERAGE_MIN_SEEDS` or more simulations."""

SMALL_SITUATIONS = ("takeover with jobs", "handoff on shutdown", "reconcile", "two owners met")
"""The situations that the simulations of the small profile must reach."""

RARE_SITUATIONS = (
    "old failed run deleted",
    "retry woken",
    "woken job moved",
    "pause of minutes",
    "loop blocked too long",
    "heartbeats stopped",
    "two processes with one id",
    "identity taken",
    "50 nodes",
    "idle",
    "heartbeat queue overflow",
    "takeover in chunks",
    "handoff in chunks",
    "prefetched job returned",
    "degraded",
    "P2: a job started again after it finished",
    "P2: a job started while it was running",
)
"""Situations that must occur at least once in a run of `RARE_COVERAGE_MIN_SEEDS` or more simulations."""

FEATURE_SITUATIONS = (
    "cron occurrence",
    "limit: all permits taken",
    "limit: rate-limited start",
    "workflow step started",
    "cleanup step started",
    "duplicate: keep",
    "duplicate: replace",
    "duplicate: again",
    "run continued from a checkpoint",
    "accepted replacement",
    "accepted checkpoint",
    "accepted cancellation",
    "accepted schedule change",
    "accepted pause",
    "accepted resume",
    "accepted change of a dynamic schedule",
    "run of a dynamic schedule",
    "deploy",
    "job killed its node",
    "zone killed",
    "job accepted in two zones",
)
"""Situations that must occur at least once if `FEATURES_MIN_SEEDS` or more of the simulations use each feature."""

ADDED_SITUATIONS = {
    "queues": ("queue: job in a pool of its own", "queue: all slots taken", "limit: all permits of a host taken"),
    "expiry": ("job expired", "retry expired", "job started by its deadline"),
    "handlers": ("failure handler enqueued",),
    "batching": ("work postponed under steady load", "assignment without arguments"),
    "syncs": ("sync requested", "unconfirmed writes lost"),
    "shared": (
        "job accepted locally",
        "job recovered from the intake",
        "journal opened by a recovery node",
        "journal written again",
    ),
    "overrides": ("override set", "override reset", "limit: all permits of an override taken"),
    "items": ("item collected",),
    "messages": (
        "queued message received",
        "plain message received",
        "duplicate message recognized",
        "job started by a message",
        "letter passed to a waiting run",
        "run suspended until a letter",
        "wait for a message timed out",
        "unread message became a failed job",
        "unread message logged",
        "cleanup job enqueued",
    ),
    "children": (
        "outcome of a child saved",
        "child retried by its parent",
        "child cancelled with its parent",
        "doubt about a child",
    ),
    "erasures": ("job erased", "erasure with an absent member"),
    "reschedules": ("accepted replacement",),
    "slow": ("node became slow",),
    "actions": ("job woken",),
    "steps": (
        "run continued from a step record",
        "resent append accepted",
        "late append refused",
        "wake by attempt accepted",
        "wake by attempt refused",
    ),
}
"""For each of `ADDED_FEATURES`, the situations that must occur if `FEATURES_MIN_SEEDS` or more simulations use it."""

ABSENCE_SITUATIONS = (
    "node returned after hours",
    "node replaced during an absence",
    "cluster switched off for hours",
)
"""Situations that must occur at least once if `FEATURES_MIN_SEEDS` or more of the simulations use absences."""

DISK_SITUATIONS = (
    "blackout",
    "clean blackout",
    "power cut",
    "power cut of a host",
    "torn journal write",
    "unsynced writes lost",
    "restart from a journal",
    "node stayed down",
    "node never restarted",
    "only node left and restarted",
    "disk slow",
    "disk full",
    "disk failed",
    "refused: disk_full",
    "job finished on a full disk",
    "journal damaged",
    "disk repaired",
    "due time kept over a blackout",
    "completion stored before a blackout",
    "job accepted by a witness",
    "records of several calls witnessed",
    "message of a witness lost",
    "call of a client stored in the intake",
    "call repeated without the witness",
    "primary killed before it took a witnessed job",
)
"""Situations that must occur at least once if `COVERAGE_MIN_SEEDS` or more of the simulations have disks."""
