"""Durable steps, sleeps and messages: a job that continues where it was, after a crash, a deploy or a long wait.

Every run of a job starts at the top of its function. The job's checkpoint is a *record* of what earlier runs have done
(`codec/step_record.py`), and a call that is in the record returns its saved result at once. This is called *replay*.
A job that must wait is *suspended*: its run ends like one that has raised `Snooze`.

    decorator.py      `step`: replay a saved outcome, or else run the function with its retries
    sleeps.py         `sleep`
    messages.py       `Message`
    children.py       `Task.invoke`
    sending.py        the path of `send`
    continuing.py     `Continue`
    run.py            one run: the stages of a call, and when a new call may begin
    state.py          what the branches of the run share, and how the run ends
    transactions.py   the commit and the rollback of a try in the sessions of FastAPI dependencies
    writer.py         appending to the record
    names.py          the rule for names and keys
    saved_errors.py   the saved form of a step's error
    parts.py          saving, withdrawing and replaying the output of steps
    sets.py           the order of the sets in a saved value

The job's mailbox, which the core keeps (`core/schema/mail.py`):

    mail.py            the run's copy of it, and waiting for a letter
    plain_readers.py   receiving a plain message
    queue_readers.py   receiving queued messages

Which saved call belongs to which call of the code:

    identities.py       the rule that saved work never repeats
    replay.py           the saved calls, and which of them the run has claimed
    named_calls.py      finding a step, a `receive` or a sleep with a name
    unnamed_sleeps.py   finding any other sleep
    arguments.py        the hash of a step's arguments
    callees.py          the hashes of a step's function and object
    order.py            the order in which parallel branches get their saved outcomes
    pauses.py           the timers that are part of that order
    overtaking.py       the timers that have expired before an outcome
    divergence.py       the warning for a replay that takes another path
    semaphores.py       branches that reach a semaphore in another order

How a job waits:

    waits.py               when the run is suspended
    suspension.py          the proof that it can be suspended
    lingering.py           waiting briefly for a letter, to save a replay
    memory.py              waiting in memory, without that proof
    timeouts.py            saving and replaying the timeouts of asyncio and AnyIO
    branches.py            the asyncio tasks of a job
    inspector.py           when those tasks are read, and what happens if that fails
    asyncio_internals.py   how they are read

Plain functions and coroutines share this code. Without an event loop, each wait in it blocks the thread instead.
"""
