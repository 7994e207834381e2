"""The runtime, which runs the engine with real sockets, disks, clocks and threads.

`bench/performance.md` lists the measures that keep a node fast, and the optimizations that were rejected.
"""
