"""The runtime, which runs the engine with real sockets, disks, clocks and threads.

`docs/internals/performance.md` lists the measures that keep a node fast, and the optimizations that were rejected.
"""
