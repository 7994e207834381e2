"""The transactional outbox, which stores enqueue calls in a table of the application's database.

A row exists exactly if its transaction has committed, so zhero tracks neither rollbacks nor savepoints. The process
that wrote a row relays it after the commit (`committed.py`). A periodic task relays the rows that it left behind
(`outbox.py`). Both use the record format and the relay of the inbox. `zhero.django` and `zhero.sqlalchemy` provide the
table and the connections, on which every statement has a time limit (`statement_thread.py`).

`docs/guides/outbox.md` has the path of a job, and the rules for duplicates, order, migrations and tests.
"""
