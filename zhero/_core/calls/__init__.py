"""The handlers of API calls, such as enqueue and cancel. Calls come from the application, clients and other members.

`calls.py` receives every call and passes it to a handler: `enqueue_calls.py`, `job_calls.py`, `schedule_calls.py` or
`cluster_calls.py`. The handlers answer through `replies.py`.

- `admission.py` checks new jobs against the limits and appends them to a shard.
- `intake.py` lets callers accept the jobs that need no replica before the answer.
- `deferred_calls.py` keeps the calls for which this node is not ready.
- `routing.py` forwards a call to the job's primary, or to the owner. There, `local_calls.py` takes it.
- `gather.py` sends a query to all members. Each member builds its answer with `lookup.py` or `inspection.py`.
- `absence.py` decides for both when a job may be reported as unknown.
- `unanswered.py` has the rules by which a client repeats an enqueue call whose node has not answered.
- `tasks.py` reacts to changes in the tasks that the members can run.
"""
