"""The open parts of a member's data directory: its own folder, the journals that it adopts, and the inbox."""

from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial

from zhero._model.schema.events import PeerDied, PeerLeft
from zhero._model.schema.members import MemberInfo
from zhero._model.schema.values import TaskSpec
from zhero._model.schema.waits import Blocker
from zhero._runtime.driver.adoption import JournalAdopter, is_recovery_assured
from zhero._runtime.driver.driver import Driver
from zhero._runtime.driver.driver_setup import DriverSetup
from zhero._runtime.settings.settings import Settings
from zhero._runtime.storage.inbox.files import Inbox
from zhero._runtime.storage.inbox.reader import InboxReader
from zhero._runtime.storage.journal.configured_root import has_all_peers, prepare_root, record_cluster, record_peer
from zhero._runtime.storage.journal.data_dir import lock_free_slot
from zhero._runtime.storage.journal.location import JournalLocation
from zhero._runtime.storage.moves import journal_roots, record_owner, settle_data_dir
from zhero._system.diagnostics.logger import LOG

from ..queries.problems import warn_about_data_dir


class NodeStorage:
    """The files of one start of a member. The node calls the methods in their order, and `stack` closes the files.

    Attributes:
        location: The locked folder of the node's journal, or None if the node has no journal.
    """

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self.location: JournalLocation | None = None
        self._adopter: JournalAdopter | None = None
        self._inbox: Inbox | None = None
        self._inbox_reader: InboxReader | None = None
        self._awaits_inbox = False

    async def open(self, stack: AsyncExitStack) -> None:
        """Lock the folder of the node's journal.

        Raises:
            DataDirLocked: Another cluster is using the directory.
            DataDirInvalid: The directory cannot be used.
        """
        settings = self._settings
        self.location = location = _lock_folder(settings)
        if location is not None:
            stack.callback(location.close)
            await warn_about_data_dir(settings, location.folder)
        is_durable = location is not None and settings.durable_disk
        if settings.limits.majority and not settings.quorum and not is_durable:
            LOG.warning(
                '! partition="majority" without a durable journal: if half of such nodes are killed at once, the '
                "others wait for them for ever; set `quorum` to the number of members that must be present"
            )

    def prepare(self, driver: Driver) -> None:
        """Make a driver that has not started yet wait for the other journals and the inbox, where it has to."""
        settings, location = self._settings, self.location
        if location is not None and settings.data_dir is not None:
            location.is_shared = is_recovery_assured(settings.advertise, majority=settings.limits.majority)
            driver.set_directory_id(location.directory_id())
            driver.await_local_journals(are_shared=location.is_shared and self._has_all_peers())
            self._inbox = Inbox(settings.data_dir)
            self._awaits_inbox = self._inbox.has_entries()
        driver.set_blocker(Blocker.INBOX, self._awaits_inbox)  # Its calls may be duplicates of the jobs in the journal.

    def start_adoption(self, stack: AsyncExitStack, driver: Driver, setup: DriverSetup) -> None:
        """Begin to recover the journals that dead nodes leave in the shared data directory."""
        settings, location = self._settings, self.location
        if location is None:
            return
        roots = partial(journal_roots, settings)
        self._adopter = adopter = JournalAdopter(
            setup, roots, settings.durability, driver, location.directory_id, self._has_all_peers
        )
        stack.push_async_callback(adopter.close)
        driver.before_leaving.append(adopter.stop)
        adopter.start()

    async def start_inbox(
        self,
        stack: AsyncExitStack,
        driver: Driver,
        is_stopping: Callable[[], bool],
        task_specs: Callable[[], list[TaskSpec]],
    ) -> None:
        """Begin to enqueue the jobs that processes write to the inbox while no node is running."""
        if self._inbox is None:
            return
        self._inbox.record_node(has_join=bool(self._settings.join))
        self._inbox_reader = reader = InboxReader(
            self._inbox,
            driver.ask_soon,
            is_stopping,
            partial(driver.set_blocker, Blocker.INBOX_CALLS),
            lambda: {spec.name: spec for spec in task_specs()},
            lambda: driver.erasures,
            lambda: driver.may_lack_erasures,
        )
        stack.push_async_callback(reader.close)
        await reader.start(partial(driver.set_blocker, Blocker.INBOX, False) if self._awaits_inbox else None)

    def _has_all_peers(self) -> bool:
        """Return whether the data directory has the journals of all nodes on this host."""
        root = self._settings.data_dir
        return root is None or self._settings.has_default_folder or has_all_peers(root)

    def handle_arrival(self, member: MemberInfo) -> None:
        settings = self._settings
        # With `join`, a node never assumes that it has all journals.
        if self.location is not None and member.durable_disk and not (settings.has_default_folder or settings.join):
            record_peer(self.location.folder.parent, settings.cluster, member.incarnation.node)

    def handle_departure(self, event: PeerDied | PeerLeft) -> None:
        if self._adopter is not None:
            self._adopter.handle_departure(event.member, has_died=isinstance(event, PeerDied))

    def close_in_child(self) -> None:
        """In a forked child process, close the file locks that were inherited from the parent."""
        if self.location is not None:
            self.location.close()
        if self._adopter is not None:
            self._adopter.close_in_child()
        if self._inbox_reader is not None:
            self._inbox_reader.unlock()


def _lock_folder(settings: Settings) -> JournalLocation | None:
    """Lock and return the folder of the node's journal, or return None if the node has no journal."""
    root, is_default = settings.data_dir, settings.has_default_folder
    if root is None or settings.durability == "memory":
        return None
    if is_default:
        settle_data_dir(settings)
    else:
        prepare_root(root, settings.cluster)
    warnings: list[str] = []
    lock_slot = partial(lock_free_slot, root, warnings, journal_roots(settings)[1:], is_default=is_default)
    if not is_recovery_assured(settings.advertise, majority=settings.limits.majority):
        from zhero._runtime.storage.journal.orphans import is_blank_journal

        # The other journals may stay closed. The member that stopped last has their jobs, and knows the voters.
        # A node that has failed to start leaves a newer journal, which knows neither.
        lock_slot = partial(lock_slot, newest_first=True, is_blank=is_blank_journal)
    found = lock_slot()
    record = partial(record_owner, settings, root) if is_default else partial(record_cluster, root, settings.cluster)
    record()
    for text in warnings:
        LOG.warning("! %s", text)
    # The default root is `.zhero/CLUSTER`, and deleting or replacing `.zhero` does not move the project.
    return JournalLocation(found, root.parent.parent if is_default else root.parent, settings.zone or "", record)
