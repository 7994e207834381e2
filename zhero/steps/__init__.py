"""Durable steps, sleeps and messages: a job that continues where it was, after a crash, a deploy or a long wait.

Every run of a job starts at the top of its function. The job's checkpoint is a *record* of what earlier runs have done
(`codec/step_record.py`), and a call that is in the record returns its saved result at once. This is called *replay*.
A job that must wait is *suspended*: its run ends like one that has raised `Snooze`.

    decorator.py      `step`: replay a saved outcome, or else run the function with its retries
    sleeps.py         `sleep`
    messages.py       `Message`
    message_jobs.py   the jobs that store messages and wake their receivers
    run.py            one run: which call a branch makes, and when a new call may begin
    waits.py          when the run is suspended
    state.py          what the branches of the run share, and how the run ends
    branches.py       what the asyncio tasks of a job are waiting for
    replay.py         which saved call belongs to which call of the code
    order.py          the order in which parallel branches get their saved outcomes
    timeouts.py       replaying a timeout of asyncio
    writer.py         appending to the record
    arguments.py      the hash of a step's arguments
    names.py          the rule for names and keys
    saved_errors.py   the saved form of a step's error

Plain functions and coroutines share this code. Without an event loop, each wait in it blocks the thread instead.
"""
