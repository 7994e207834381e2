"""Dynamic schedules, which an application creates with `plan`.

    records.py    the record of a schedule, and the requests that change it
    rules.py      how a record changes, and how two copies are merged
    rows.py       where a record is stored: in a row of the delayed shard's job table
    scheduler.py  the owner's timer, which advances the records and enqueues their runs
    calls.py      the owner's handlers of requests

`codec/dynamic_schedules.py` encodes the records. `tasks/dynamic_schedules/` has the caller's and the worker's parts.
"""
