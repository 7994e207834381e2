"""The engine's interface to the journal, and to the other journals and the inbox in its data directory."""

from collections.abc import Callable

from zhero._model.rules.erasures import Erasures
from zhero._model.schema.effects import Effect
from zhero._model.schema.health import loss_of_damaged_journal
from zhero._model.schema.journal import DiskFault, DiskUsage, JournalContents
from zhero._model.schema.waits import Blocker

from ...replication.roles import Role
from ...shard.shard import Shard
from ..components import Components
from ..rounds import Rounds


class DiskPort:
    """Takes the contents of the journal, the outcomes of its writes, and the state of the data directory.

    Args:
        start_joining: Starts the search for a cluster, which waits until the journal is restored.
    """

    def __init__(self, parts: Components, rounds: Rounds, start_joining: Callable[[int], None]) -> None:
        self._parts = parts
        self._rounds = rounds
        self._start_joining = start_joining

    # --- this node's journal ------------------------------------------------------------------------------------------

    def restore(self, contents: JournalContents, now_ms: int, shards: list[Shard] | None = None) -> list[Effect]:
        """Restore the shards from the journal. `Recovery.restore` describes `shards`.

        Call this before any other input method, even if the journal is empty.
        """
        self._parts.journal.scrubs.is_due |= contents.metadata.is_scrub_due
        self._parts.recovery.restore(contents, shards)
        self._parts.members.pauses.merge(contents.metadata.pauses, now_ms)
        wall_ms = self._parts.members.time.wall_ms(now_ms)
        self._parts.members.overrides.merge(contents.overrides, wall_ms)
        if not contents.is_damaged:  # A damaged journal was replaced with an empty one.
            self._parts.members.overrides.take_unwritten()
        self._parts.eraser.handle_recovery(now_ms)
        damage = [loss_of_damaged_journal(self._parts.members.local.info, wall_ms)] if contents.is_damaged else []
        self._parts.members.losses.merge([*contents.metadata.losses, *damage], wall_ms)
        self._parts.members.missing.merge(contents.metadata.missing, wall_ms)
        self._parts.task_tables.refresh(now_ms)
        self._start_joining(now_ms)
        return self._rounds.process_all(now_ms)

    def handle_persisted(self, ticket: int, now_ms: int, *, more: bool = False) -> list[Effect]:
        """Record that all journal writes up to the sequence number `ticket` have completed."""
        effects = self._rounds.job_input(now_ms, more, self._parts.journal.handle_persisted, ticket)
        self._parts.intake.update_stored()
        return effects

    def handle_synced(self, ticket: int, now_ms: int, *, more: bool = False) -> list[Effect]:
        """Record that the completed writes up to `ticket` are synced. Call this only with `Limits.requests_syncs`."""
        effects = self._rounds.job_input(now_ms, more, self._parts.journal.handle_synced, ticket)
        self._parts.intake.update_stored()
        return effects

    def handle_persist_failed(self, fault: DiskFault, reason: str, now_ms: int) -> list[Effect]:
        """Handle a failed journal write. If the disk was not just full, call `rewrite_journal` once it works."""
        return self._rounds.cluster_input(now_ms, self._handle_fault, fault, reason, now_ms)

    def _handle_fault(self, fault: DiskFault, reason: str, now_ms: int) -> None:
        self._parts.journal.handle_fault(fault, reason)
        if self._parts.journal.is_stalled:
            self._parts.effects.pending_work.cluster = True
            self._parts.calls.resume_deferred(now_ms)

    def handle_disk_space(self, now_ms: int) -> list[Effect]:
        """Record that the journal can write again after its disk was full."""
        return self._rounds.cluster_input(now_ms, self._parts.journal.handle_disk_space)

    def handle_disk_usage(self, usage: DiskUsage, now_ms: int) -> list[Effect]:
        """Record a measurement of the journal's disk, and remove outdated data from the journal if there is much."""
        return self._rounds.cluster_input(now_ms, self._parts.journal.handle_disk_usage, usage)

    def rewrite_journal(self, now_ms: int) -> list[Effect]:
        """Write the node's whole state again, because its journal was deleted or replaced, or has failed."""
        return self._rounds.cluster_input(now_ms, self._parts.journal.rewrite)

    @property
    def erasures_to_scrub(self) -> Erasures:
        """The erasures that a `Scrub` applies to the inbox and the history."""
        return self._parts.journal.scrubs.erasures

    @property
    def may_lack_erasures(self) -> bool:
        """Whether the members may know further erasures. They send those before a returning node serves its shard."""
        parts = self._parts
        is_serving = parts.members.local.join_number and parts.shards.own.role is Role.SERVING
        is_requesting = parts.membership.override_sync.is_requesting
        return not is_serving or is_requesting or parts.readiness.why_not_confirm is not None

    def handle_scrubbed(self, is_clean: bool, now_ms: int) -> list[Effect]:
        """Record the end of a `Scrub`. `is_clean` is False if a file may still contain erased data."""
        return self._rounds.cluster_input(now_ms, self._parts.journal.scrubs.finish, is_clean, now_ms)

    def handle_intake(self, now_ms: int, *, more: bool = False) -> list[Effect]:
        """Take the jobs that callers have accepted locally, and renew their grant."""
        return self._rounds.job_input(now_ms, more, self._parts.intake.review, now_ms)

    def review_witness(self, now_ms: int) -> list[Effect]:
        """Find out which of the records that this node has witnessed the journal has; see `Witness.stored_serial`."""
        self._rounds.detect_pause(now_ms)
        effects = self._rounds.process_pending(now_ms)
        self._parts.witness.review()
        return effects

    # --- the data directory -------------------------------------------------------------------------------------------

    def set_directory_id(self, directory_id: int) -> None:
        """Identify the directory in which this node keeps its journal and recovers those of dead nodes.

        Members with equal ids accept jobs locally (see `calls/intake.py`). Set 0 if the journal is no longer in that
        directory.
        """
        self._parts.members.local.directory_id = directory_id
        self._parts.intake.withdraw()

    def set_machine_id(self, machine_id: int) -> None:
        """Identify the host. A change that a member with another id has stored needs no sync before it is confirmed."""
        self._parts.members.local.machine_id = machine_id

    def set_blocker(self, blocker: Blocker, is_present: bool) -> None:
        """State a reason that only the runtime knows: a journal or the inbox of this host has jobs."""
        if is_present != (blocker in self._parts.readiness):
            self._parts.readiness.set(blocker, is_present)
            self._rounds.request_review()

    def set_unrecovered_nodes(self, names: list[str]) -> None:
        """Set the dead members whose journals may have accepted jobs. Answers about jobs name them as unreachable."""
        self._parts.cluster_calls.unrecovered_nodes = names

    def await_local_journals(self, *, are_shared: bool = True) -> None:
        """Start no jobs in a new cluster while other journals on this host may have newer state.

        Call this before the node joins, and call `handle_local_journals_open` later. `are_shared` states that the
        journal of a stopped node is always recovered at once, so that a restart need not await that node.
        """
        self._parts.awaited_journals.await_local(are_shared=are_shared)

    def handle_local_journals_open(self, now_ms: int, *, has_all_peers: bool = True) -> list[Effect]:
        """Record that every journal in the data directory has been recovered or belongs to a member.

        `has_all_peers` is False if a node of this host may have its journal in another directory.
        """
        return self._rounds.cluster_input(now_ms, self._parts.awaited_journals.handle_all_open, has_all_peers, now_ms)

    def become_recovery_node(self) -> None:
        """Make this a temporary node that only recovers jobs from a journal. Call this before the node joins.

        Other members give such a node no shards or replicas.
        """
        self._parts.draining.become_recovery_node()
        self._parts.awaited_journals.are_shared = True
