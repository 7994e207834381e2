"""Graceful shutdown: the node hands its shards off, lets running jobs finish, and then leaves the cluster.

The node first moves its shards to a member that stays in the cluster (the successor). If the process is killed after
that, only the jobs that still run in it are affected. Running jobs and the application can use the node until it has
left. Clients are redirected to other nodes.

A stopping node starts no job that would not survive an interruption (`MemberList.may_start`), unless the job cannot
wait for another node.

If all members are stopping, the node of a script first runs the jobs that are ready, because the script may never start
again. So does a node whose jobs no disk could keep (`remaining_jobs.py`). What happens to the other jobs depends on the
disks:

- A node with a durable disk keeps its jobs in its journal. It leaves after the nodes that have no durable disk.
- Any other node hands its jobs to a member with a durable disk, if there is one.
- Otherwise, a node with a journal keeps its jobs, because its disk may last although that was not declared. It waits a
  while for a new node that can take them. If none joins, it reports how many jobs it leaves behind.
- A node without a journal hands its jobs to the oldest member. The oldest member also waits for a new node. If none
  joins, it reports how many jobs were lost. Nodes that reach their deadlines together leave from youngest to oldest, so
  that each lost job is reported once.

Until it has left, the node takes part in failovers. It keeps each replica until the shard has another backup. Before
the deadline, it does not leave while a reply waits for a commit, or while a backup that stays lacks its last entries.

At the shutdown deadline, the node interrupts the jobs that are still running. It leaves only after these jobs have
stopped, so that they count against their concurrency limits for as long as they run. That includes the jobs
in threads, which cannot be interrupted.

    draining.py         the steps of the shutdown, in order
    reasons_to_stay.py  why the node has not left yet
    remaining_jobs.py   whether the node starts further jobs, until when, and which member receives the shards
    clients.py          the notices to clients
    departure.py        the last step, in which the node leaves and counts the jobs that no other node has
"""
