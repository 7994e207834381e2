"""Cluster names, addresses, keys and discovery: how nodes and clients find and trust each other.

Discovery on one host:
    Each node registers in two *runtime directories* that are private to its user: `zhero` in `$XDG_RUNTIME_DIR`, and
    `zhero-UID` in the temporary directory. `ZHERO_RUNTIME_DIR` replaces both directories. A node with `join` uses only
    the local nodes that have its secret and the same host in `bind`.

    A node also registers in its data directory. Processes of one user that share that directory and a network namespace
    find each other even if their runtime directories differ, as with systemd's `PrivateTmp=true`. A command needs the
    node's `data_dir` for that, so set it in the project file and not in code. Services with a private `/tmp` and
    different data directories need a common `ZHERO_RUNTIME_DIR`.

    Unless you configure a secret, a starting node uses the generated secret of the nodes that are already running.

How a node joins:
    The addresses in `join` and the other workers of the same server are the node's *seeds*.

    - If any seed is in a cluster, the node joins that cluster at once.
    - If every seed answers that it is starting too, the oldest node starts a new cluster within a few seconds, and the
      others join it.
    - If `join` lists only the node itself, the node starts a new cluster at once.
    - If a seed is silent or refuses connections, or a name does not resolve, the node keeps trying for 30 seconds
      (`solo_after`), because a cluster may run behind a stale DNS answer. Then it logs a warning and starts a new
      cluster.

    - A name in `join` must include nodes that are not ready yet. Otherwise each host starts its own cluster. A node
      tries up to 100 addresses of a name, and resolves it again regularly.
    - gunicorn kills a worker that is blocked for 30 seconds. In a gunicorn worker, the node therefore stops waiting for
      its seeds when a call has waited for 20 seconds, unless you set `solo_after`.
    - Nodes keep retrying their seeds, so clusters that have started separately meet. They behave like the sides of a
      partition, and keep the jobs and schedules of both when they merge.

Replica placement:
    A node prefers a backup in another zone, and otherwise one on another host. With `backups=2`, the second backup is
    also kept apart from the first. A durable disk is the next criterion. When a better member joins, the replica moves
    there. If all copies of a job share a host or a zone while a member is outside of it, the job counts as
    under-replicated.

When a backup does not respond:
    If a backup does not acknowledge a job, the node also copies its jobs to another member, and `enqueue` returns when
    either has the job. During the first second, it does not choose a member that would bring the copies into one zone
    or onto one host.

    If no other member exists, or with `partition="majority"`, the enqueue waits until the backup answers or is declared
    dead. A job that needs the owner also waits that long if the owner has vanished. In a shared data directory, most
    enqueues wait for neither.

Slow nodes:
    A node is *slow* if other threads of its process keep holding the GIL, or other code keeps blocking its event loop.
    `zhero status` names a slow node, and the task that computes in a thread or blocks the loop, if there is one. Give
    such a task `executor="process"`. A single long block makes a node lagging instead.

    While a responsive member exists, the cluster avoids the slow one:

    - Its replicas move, unless that would put two copies on one host or in one zone, or take a copy off a durable disk.
    - It gets a job only if no other member has a free slot for it.
    - It hands the ownership to another member, but never from a durable disk to one that is not durable. After a change
      of the owner, that takes at least 30 seconds.

    Nothing moves back when the node recovers.

Failure detection:
    - If only one member suspects a node although others could confirm the suspicion, it waits up to 6 times as long
      before it declares the node dead. The wait also grows in a cluster of more than ten members.
    - If only the link between two members is cut, a third member relays their messages. A member that sends heartbeats
      but answers no requests for 10 seconds (30 with `wan`) is logged as `member unresponsive`. Check that the two
      nodes can reach each other's ports.

After a network partition:
    Two nodes with separate journals that only ever run one after the other are two clusters, like the sides of a
    partition. Each runs the periodic tasks from its own journal, so a cron time can run on both, and two runs can have
    the same id.

    - When the sides merge, two copies of a job, or two jobs with the same custom id, become one job with one result.
      Unique jobs have their own rules.
    - A periodic task can run on both sides, because a side without a copy of the schedules creates its own. For a
      `cron` task, both sides give the run the same job id.
    - A delayed job that exists on only one side is not visible to the other side until the network recovers.
    - A job that has finished or was cancelled on one side is removed from the other side, unless it has started there.
    - A change of a waiting job's arguments or checkpoint survives the merge. If both sides have changed them, all nodes
      keep the same one of the two changes.
    - A failed job that you retry on one side runs again. A failed job that you discard on one side is discarded on
      both.

Majority mode:
    - The smaller side stops starting jobs about 3 seconds after the partition begins (1.3 seconds with the `fast`
      profile, and 9 seconds with `wan`). The larger side waits until then before it takes over the smaller side's jobs.
    - Jobs that are already running on the smaller side continue, and the larger side runs them again.
    - Members that have left gracefully do not count when zhero computes the majority. A dead member stops counting
      after 10 seconds, provided that the other members had a majority during that time.
    - While members are unreachable, further workers of a host add no votes, so the overlap of a reload gives the
      smaller side no majority. Nodes on a new host do count.
    - Jobs start slightly later even in a healthy network, because the backups must first record each start.
"""
