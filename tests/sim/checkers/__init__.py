"""Checkers that observe a whole cluster from outside and verify its guarantees under faults.

The labels P1 to P9 name the guarantees, which docs/internals/failover.md defines:

- P1: An accepted job is not lost.
- P2: Without a fault, a job starts exactly once.
- P3: No job runs early, altered or without being enqueued.
- P4: A periodic task runs once per period.
- P5: A broadcast runs once on each member.
- P6: The cluster recovers after a fault.
- P7: Replies to callers are true.
- P9: Older state never overrides newer state.

An *exemption* is an injected fault that makes an apparent violation legitimate. For example, a job may run twice if the
node that ran it was killed.
"""
