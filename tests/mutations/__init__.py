"""Mutation tests: each breaks the core in one place, and the simulator must detect the bug.

A checker that cannot fail is useless, so every guarantee has mutations that violate it. `methods` wraps one method, and
`lines` changes one line of source code. Each mutation runs in its own process (`trial`), in a scenario in which the bug
can appear (`scenarios`).

A seed that detects the bug is run again on the unmodified code. If it fails there too, it proves nothing, and the
search continues. `python -m tests.mutations` tries all mutations.
"""
