"""The runtime, which runs the engine with real sockets, disks, clocks and threads.

The sections below list the measures that keep a node fast, with the modules that implement them. Paths are relative to
`zhero/`.

Latency of a single job:
    After an idle period the processor's caches are cold, and the latency of a job depends mostly on how much code it
    passes through. That path is therefore kept short. `python -m bench.peers` measures the time from enqueue to start.

    - Only the components with a dirty flag run after an input, and those of failover only while the cluster is changing
      (`core/schema/pending_work.py`).
    - A single ready job bypasses the ready queues. If its worker is its only backup, the entry and the assignment share
      a frame (`core/dispatch/dispatcher.py`, `start_gate.py`).
    - An idle node sends a job from the intake without waiting for its next step (`runtime/stepper.py`).
    - The engine's next deadline is computed after the job has been sent (`runtime/alarm.py`).
    - The enqueues of one loop iteration become one engine call (`runtime/batching.py`).
    - The event loop commits a small journal write itself, after it has sent the replica (`runtime/journal/journal.py`).
    - A caller stores its job in the intake, and the engine takes such jobs in batches (`runtime/intake.py`). Any other
      blocking enqueue waits for the node's reply without an event loop of its own (`concurrency/blocking.py`).
    - Under steady load, other work shares the frame and the write of the next enqueue (`core/schema/pacing.py`).

    These optimizations were rejected:

    - **Sending the backup's ack after a short job has run.** A job that blocks the event loop would delay its own
      `enqueue`.
    - **Counting a Celery task as started once it is assigned,** as an at-most-once job is. That saves its checkpoint,
      but a task would fail without having run if it was prefetched, waited for a child, or went to a node that had just
      died.
    - **Starting a job on a single node before it is journaled.** `enqueue` would not return sooner, and a job that
      kills its process would leave no trace.
    - **Keeping the GIL during a write to the intake.** A call in a busy process would save a switch interval, but a
      stalled disk would freeze every thread, including the one that sends heartbeats.
    - **`ipc://` between the nodes of one host.** It shortens an encrypted round trip from 88 to 74 µs, which is about
      1% of an enqueue, and the limits of `runtime/network/inflow.py` work only for TCP.
    - **Saving a loop iteration after a call or a job,** or waiting one for the calls of further threads. Each gains
      less than 5%.
    - **Compiling the path with mypyc.** It halves the number of calls that a profiler sees, but not the time.

Work that is split into parts:
    Each item gives the work per loop iteration, and why partial progress is safe:

    - Snapshot for a new backup: one chunk, if the link has capacity. `core/jobs/copy_on_write.py` saves the state of a
      job before an entry changes it.
    - Takeover: one chunk, with the highest priorities and the earliest due jobs first. The remaining jobs are known
      from the replica. The other backups keep their replicas until all imported jobs are replicated again.
    - Sending a shard to a successor without a replica: one chunk. A shard does not change while it is handed off. The
      source sends the rest at once before it leaves (`core/failover/handoff.py`).
    - Handoff of a node's own shard: one chunk, as in a takeover. The source and its backups keep their copies until the
      last chunk is replicated. A successor that stops merges the rest first.
    - Handoff of the delayed shard: one chunk. The successor builds the shard separately and serves it only when it is
      complete (`core/failover/offers.py`).
    - Jobs that are due at the same time: 1,000 jobs. The other jobs stay delayed.
    - Starting or cleaning up workflow steps: 200 steps. The other steps keep waiting, and can be found from the jobs.
    - Export: one page of a copy-on-write snapshot. The export starts again if a job has moved between the members'
      snapshots (`core/api/exports.py`).
    - Import of an export: one part of up to 250 jobs. All parts are replicated before one log entry commits them, so
      any owner can add the rest (`core/api/restores.py`).
    - Retrying, discarding or cancelling jobs by filter: 100 calls for single jobs. The jobs are selected once, and each
      job's primary checks its state again (`queries/bulk.py`).
    - Listing jobs: 100 listed jobs; a scan of 2,000 jobs, or of 8,000 once the requested number is reached. A job that
      moves during the listing is reported twice and counted once.

    A full pass of Python's garbage collector also blocks the loop, and zhero does not change the collector's settings.
    Most waiting jobs are stored as `bytes`, which the collector does not scan. Jobs with a custom id, retries and the
    views of a listing are objects, and 100,000 of them add about 0.1 seconds to each full pass.

    A shard is merged in one step if it has had at-most-once jobs, or if it overlaps with the receiving shard.

Busy processes:
    - Frames are sent and read, and a node's own loop is woken, without releasing the GIL
      (`runtime/network/nonblocking.py`, `concurrency/node_loop.py`).
    - A small journal transaction is one SQL script (`runtime/journal/scripts.py`).
    - Waiting for the GIL does not use up a turn of reading, so more frames share one step and one write
      (`runtime/network/watched.py`).
    - A peer that has acknowledged nothing for a tenth of `resend_ms` gets one frame per such interval
      (`core/membership/link.py`).
    - Members compare the kernel's identity of their data directory, and accept jobs locally if it is the same. Such a
      call releases the GIL once, for its write (`runtime/journal/data_dir.py`, `intake_writer.py`).
    - A lookup that finds nothing is repeated while the journal of a dead member is unrecovered (`core/api/absence.py`,
      `runtime/adoption.py`).
    - A node decides itself whether it is slow. Its own work does not count, or ownership would circulate under load
      (`runtime/slowness.py`).

Idle nodes and large clusters:
    An idle node spends more time on waking up than on its work. A joining node spends most of its time on encrypted
    handshakes: each member subscribes to the heartbeats of every other member, and opens a second connection only when
    it has a message to send. `python -m bench.members --only size` measures both costs.

    - All nodes publish heartbeats at the same wall clock times, so each wakes up only once
      (`runtime/network/heartbeat_times.py`).
    - The connections are checked for unfinished messages only after the process has used some CPU time, or after 5
      seconds (`runtime/network/gate.py`).
    - Nodes that start together on one host contact only the four that registered first. With more than 8 nodes on a
      host, each scans the files of the others less often (`cluster/seeds.py`).
    - With more than 16 members, new members are announced in batches. A new member introduces itself with its first
      reliable message to a peer (`core/membership/joining.py`, `core/membership/link.py`).
    - A shard that has never had a job keeps a slow backup (`core/replication/ranking.py`).

Large payloads:
    The core treats a payload above 1 MiB like any other, except that it never copies it. The runtime gives each such
    payload an id (`runtime/payload_registry.py`), and puts only references into frames (`runtime/network/exchange.py`)
    and journal rows (`runtime/journal/payload_files.py`). It copies the payload in advance, so that the transfer delays
    no later log entry (`runtime/preloader.py`).

    Arguments between 64 KiB and 1 MiB get an id too if their job is accepted locally. The caller writes their file, and
    the members of the data directory read and link it (`runtime/journal/shared_files.py`). Each has a file of its own,
    so that a waiting job keeps no other data on the disk. Only the node that has the original refers to it in frames.

    Above 16 KiB, a log row goes to an append-only file (`runtime/journal/spool.py`), and arguments are not sent again
    to a worker that has them in its replica (`core/dispatch/dispatcher.py`).
"""
