"""The worker's side of dispatch: the jobs that primaries have assigned to this node.

acceptance.py       accepts or refuses each job that the primary of a shard assigns
assignments.py      the table of the accepted jobs
capacity.py         the free slots; `flow_control.py` divides them between the primaries
start_gate.py       delays a start until the job's log entry is in the journal
runs.py             the executor's starts and results, and the requests to stop a job
reports.py          the messages to the primaries
primary_changes.py  checks, moves of shards and rejoins, and the jobs from a former primary
refusals.py         the shards that may no longer assign jobs here, and the jobs that were sent back
local_worker.py     builds these parts
"""
