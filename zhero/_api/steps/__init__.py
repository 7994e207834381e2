"""Durable steps, sleeps and messages: a job that continues where it was, after a crash, a deploy or a long wait.

Every run of a job starts at the top of its function. The job's checkpoint is a *record* of what earlier runs have done
(`_model/codec/step_record.py`), and a call that is in the record returns its saved result at once. This is called
*replay*. A job that must wait is *suspended*: its run ends like one that has raised `Snooze`.

    decorator.py      `step`: replay a saved outcome, or else run the function with its retries
    sleeps.py         `sleep`
    messages.py       `Message`
    children.py       `Task.invoke`
    sending.py        the path of `send`
    own_calls.py      `enqueue` and `send` as steps
    patches.py        `patched`
    continuing.py     `Continue`
    run.py            one run: the stages of a call, and the calls of a cancelled job
    state.py          what the branches of the run share, its writes to the record, and its end
    transactions.py   the commit and the rollback of a try in the sessions of FastAPI dependencies
    names.py          the rule for names and keys
    saved_errors.py   the saved form of a step's error
    parts.py          saving, withdrawing and replaying the output of steps
    sets.py           the order of the sets in a saved value

The job's mailbox, which the core keeps (`_model/schema/mail.py`):

    mail.py      the run's copy of it, and waiting for a letter
    readers.py   receiving queued and plain messages

Which saved call belongs to which call of the code:

    replay.py           the identity of a call, and which saved calls the run has claimed
    arguments.py        the hash of a step's arguments
    new_calls.py        the rule that a new call follows all saved ones
    twins.py            parallel branches that begin with equal calls
    order.py            the order in which parallel branches get their saved outcomes

How a job waits:

    waits.py               whether the run lingers, is suspended or waits in memory
    suspension.py          the proof that it can be suspended
    timeouts.py            saving and replaying the timeouts of asyncio and AnyIO
    branches.py            the asyncio tasks of a job
    inspector.py           when those tasks are read, and what happens if that fails
    asyncio_internals.py   how they are read

Plain functions and coroutines share this code. Without an event loop, each wait in it blocks the thread instead.
"""
