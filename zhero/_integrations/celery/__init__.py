"""The implementation of `zhero.celery`.

    transport.py, sending.py    a published message becomes a job, in the format of `messages.py`
    forwarding.py               a message waits for a node that has its task
    deploys.py                  a call waits for code that accepts its arguments
    definitions.py              a Celery task becomes a zhero task, which `running.py` runs
    schedules.py, control.py    `beat_schedule`, and the commands of `app.control`
    nodes.py, processes.py      the node, and the setup of each process that runs tasks
    revocation.py               the record of revoked ids and stamps
    extensions.py               boot steps and strategies
    application.py, relay.py    the same application in child processes, and the signals that they leave to the node
    moving.py                   sending only some queues to zhero

This package uses only the names that `zhero` exports, and `zhero._system.os` for what depends on the operating system.
"""
