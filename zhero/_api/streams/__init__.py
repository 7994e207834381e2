"""Streams: the output that a job emits, and its readers. `docs/guides/streams.md` has the rules.

    emit.py      `emit` and `Part`
    reader.py    following one job through its runs, its record and its result
    polling.py   the long polls that the readers of a process share, and the output at one moment
    texts.py     a part as JSON or text
    progress.py  following the state of a job, as JSON for an application's users
    events.py    output and progress as server-sent events

The output of a job is in one of three places, and a cursor is valid in all of them:

    running job     the worker's memory    `_runtime/executor/output.py` and `output_server.py`
    suspended job   its step record        `_api/steps/parts.py` and `_model/codec/step_record.py`
    any other job   its last outcome       `_model/schema/stored_output.py` and `_core/dispatch/final_entries.py`
"""
