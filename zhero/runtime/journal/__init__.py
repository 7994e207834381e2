"""The on-disk journal, from which a node recovers its jobs after a restart.

The manual explains how to set a journal up. These sections have the remaining rules for operators.

Location:
    `.zhero` is in the project or, if each release has its own directory, next to the releases. If that location is not
    writable, zhero uses the subdirectory `zhero` of systemd's `STATE_DIRECTORY`, of `XDG_STATE_HOME` or of
    `~/.local/state`. Once the project is writable again, its nodes recover the journals in that directory.

Moving and copying a project:
    The default cluster name depends on the project's path. Stop the nodes before you move a project. Otherwise they
    remain a separate cluster, and the new nodes get their jobs only when they stop.

    - If the project is renamed, or moved within a file system, its nodes keep the jobs, the inbox and the history.
    - If the project is copied, its nodes form a new, empty cluster. If you have set `cluster`, they join the nodes of
      that name on this host, but still leave the copied jobs alone.
    - If the project is moved to another file system or host, or restored from a backup, its nodes treat it as a copy,
      because the original may still exist. If the original is gone for good, remove `.zhero/*/*/place` before you start
      them.
    - If the project gets another `cluster`, its nodes start empty. Move the jobs with `zhero export --data-dir` and
      `zhero import`.

    A node logs the jobs that it leaves alone, and they are listed as a problem with a remedy. zhero recognizes a move
    in fewer cases if `.zhero` is a link, a volume or a state directory: the project must keep its name, and a node must
    have written the file `project` before the move.

Durability:
    In a shared data directory, `process` needs only the caller's journal to have the job before it is accepted. With
    `process` or `power`, a job starts only after its primary and its backups have written it, except that a job that
    runs on its only backup starts as soon as that node has written it. With `process`, a power failure can lose the
    most recently accepted jobs. It does not corrupt the journal, except possibly on macOS.

    With `process`, the event loop performs small writes itself while each takes less than 10 ms, so a disk that
    suddenly becomes slow blocks the event loop for one write. It also blocks the threads that are appending a job,
    but no other thread. A large journal makes the next start slower.

A best-effort journal:
    With a best-effort journal, a job that is accepted while the disk is full or slow survives only as long as its
    primary or a backup is running, or until it has been written. If the node then stops without space for its last
    changes, it leaves an empty file named `incomplete`, and the next node holds the jobs of that journal.

    A best-effort journal that cannot shrink after a backlog is replaced with a new one. `Node.stop` describes how the
    two kinds of journal differ when the last node stops.

    By default, there is no journal in test runs, including any `zhero run` that a test starts, or for a program that
    has neither a source file nor a project, such as `python -c`.

A full disk:
    Finishing a job and handing it to another node need disk space too. The disk of a required journal therefore counts
    as full when its free space is less than three times the contents of the journal, plus 8 MiB. That of a best-effort
    journal counts as full below 8 MiB. **Allow four times the largest backlog,** including the replicas and stored
    results, and the history on top. A required journal also refuses a single call whose jobs would take more than a
    quarter of the space.

    While its disk is full, a node is listed with the problem `full_disk`. It keeps running its jobs, can restart, and
    accepts new jobs again once enough of them have finished. Failed jobs keep their space until you retry or discard
    them, and results until they expire.

    Within seconds after a backlog, the journal gives its space back to the file system, unless it still contains more
    than 64 MiB.

    In these cases, writes can find no space at all, and jobs then wait until you free some:

    - Other files fill the disk, or a quota is exhausted, and the reserve of 4 MiB is used up.
    - The running jobs return more data than the disk can hold.
    - A node receives a replica or a handoff from a node with a much larger disk. Give all nodes volumes of similar
      size.

    With a required journal on a full disk, a member with space replaces the node as the owner and as a backup.

Durable disks:
    A best-effort journal stays best effort with `durable_disk`, and if it fails, the node no longer counts as durable.

    - **A durable node becomes the owner.** An owner without a durable disk hands the delayed queue to a durable node
      that joins.
    - **Durable nodes are preferred as backups,** but another zone or host comes first. If no copy would then be on a
      durable disk, a durable node gets an additional replica. `enqueue` does not wait for that replica, so the replica
      can lack the newest jobs if all processes are killed. To avoid this, run durable nodes in two zones.
    - **When all nodes stop,** the others hand their jobs to the durable nodes, which leave last.
    - **A node that is not durable waits for a successor** if it stops with jobs that no member can take. It waits up to
      20 seconds, within `drain_timeout`, and then leaves the jobs in its journal.

Recovery after a restart:
    A restarted node waits for the members that it knew before, and for the nodes that start together with it. Its calls
    wait too. If some of those nodes stay away, the wait ends about 5 seconds after the node has joined a cluster, or
    has given up its search for one. If you set `solo_after`, it limits the search and also replaces these 5 seconds.

    - A job that was running starts again, or fails with `JobLost` if it is at-most-once. If the primary's journal has
      lost its last writes, as in a power failure, an at-most-once job that only a backup has also fails with `JobLost`,
      because it may have started. That includes a delayed job, because `wake` may have ended its delay.
    - Periodic tasks and delayed jobs keep their due times. Those that became due during the downtime run once,
      immediately.
    - If a node does not come back, its backups take over its jobs after `solo_after`. A backup that was stopped
      gracefully holds them instead.

Held jobs:
    A *held* job may already have run or been cancelled, so it does not start. It blocks the later jobs of its
    `in_order` limits, unless it is an at-most-once job. The node logs `jobs held` with the reason.
    `zhero status` counts these jobs, and `zhero jobs` lists them as `doubtful`.

    - If a node stopped gracefully, and starts again without the others, it holds the jobs and dynamic schedules of
      which it was a backup.
    - If a node reached `drain_timeout` while other nodes were still running or receiving its jobs, and then starts
      again without those nodes, it holds all its jobs.
    - If all nodes stopped while jobs were moving to the delayed queue, and one node then starts without the others, it
      holds the jobs that were moving.
    - If a node with a best-effort journal stopped gracefully, and its last changes found no space on the disk, it holds
      the jobs and dynamic schedules of which no other node has the newer state.
    - If a journal is damaged, the jobs that no other node has are held. After damage to several journals, that can
      include a job which has moved to the delayed queue and has finished from an older copy.
    - If a journal returns after 1,300 to 2,000 more processes have come and gone, the cluster no longer remembers it,
      and all its jobs are held.
    - If a killed node restarts without a former peer, it holds its at-most-once jobs, which that peer may have taken
      over. Runs of periodic tasks are not held.
    - If a killed node returns after more than a day, it holds the jobs whose `enqueue` it had not answered, since the
      caller may have sent them to another node.
    - If a node returns with an older copy of its data directory, the at-most-once jobs that it had after the copy was
      made are held. You must decide, because the newer journal is gone.
    - If a node stops responding, its at-most-once jobs are held.

    The hold ends when the missing nodes start. Nodes that use the numbered directories of one project recover each
    other's journals, so they normally hold nothing.

    `zhero retry` lets a held job run, and a delayed job keeps its due time. `zhero discard` cancels a held job, and
    also removes held dynamic schedules. If a node later shows that the job had succeeded, that result counts.

    The missing node learns of your decision only when it meets a node that knows of it. Until then it can still run
    those jobs, even at-most-once jobs. If the jobs are held after a graceful stop, `cancel` therefore raises
    `NotReached`. Start the missing node and cancel again, or use `discard`.

Orphaned journals:
    A running node passes their jobs to the cluster and then deletes them; see `docs/reference/journal.md`.

    A new cluster accepts ordinary jobs, but starts none until the orphaned journals are recovered, because they may
    contain custom ids, unique jobs, pauses and schedules. Calls that depend on this state wait too, as do lists,
    counts, exports and lookups of an unknown job. Recovery takes a second or two, and calls wait at most 15 seconds. A
    node that is stopped meanwhile uses up to half of its `drain_timeout` to finish the recovery, and otherwise leaves
    its jobs in its journal.

The data directory:
    - `journal.sqlite`, `journal.sqlite-wal`: The journal. Its tables are documented in
      `zhero/runtime/journal/tables.py`.
    - `payloads/`: Arguments and results above 1 MiB, arguments above 64 KiB that were accepted locally, and recent
      writes above 16 KiB. These files are part of the journal. Some are hard links that other journals have too.
    - `intake/`: The jobs that callers have appended in the last seconds. These files are part of the journal too.
    - `lock`: Keeps a second node out.
    - `place`: Records the location of the directory, so that zhero can detect a copy.
    - `anchor`: On macOS, Windows and Docker Desktop, proves that the directory is no copy after `place` has become
      outdated.
    - `project`: Records which project the numbered directories belong to, so that zhero can detect a move.
    - `ID.SCOPE.node`: Registers a running node. It contains the generated secret, unless you configure one.
    - `reserve`: 4 MiB that are released when a write finds no space.
    - `inbox/`: Jobs that were enqueued while no node was running. Numbered directories share one inbox.
    - `inbox-copied/`: The inbox of a copied or restored directory. No node reads it.
    - `joined`: Marks that the last node had `join`, so that scripts do not use the inbox.
    - `damaged-...`: A corrupted journal that zhero has moved aside. Replicas on other nodes take precedence over its
      readable part.

    - **Use a local disk.** File locks and SQLite are not reliable on a network file system. On Linux, a node and
      `zhero doctor` warn about one.
    - **Everything is private.** zhero creates directories with mode 700 and files with mode 600, whatever the umask.
    - **If the directory is deleted or replaced,** a running node writes its journal again within about a second, and
      logs a warning. It moves its outdated journal, or a copy in its place, to `replaced-...`, which you can delete.
      The journal of a node that is not running, or is killed within that second, is lost with every job that no backup
      has.
    - **To move the directory,** stop the node first. If you move the directory to another host, also delete the file
      `place`. Delete `place` only if the old node will never run again: if two nodes have the same identity, one of
      them stops.
    - **If you clone a whole disk,** delete the journal on the clone before you start a node there. zhero cannot
      distinguish a cloned disk from the original.
"""
