"""The demo (`make demo`): three nodes do real work, two of them are killed, and no job is lost.

The work is to parse each source file of the Python standard library and count its functions and branches, with one job
per file. This work is CPU bound, varies in size and is available on every machine. The demo repeats it in a plain loop,
and compares those results with the cluster's.

    analysis     pure functions that analyze files and merge the counts
    run_log      a shared file in which tasks record their runs
    snapshot     the state of the cluster at one time, for display
    report       tables of the results, for the screen and for a file
    screen       terminal output, live or as plain lines
    evaluation   detection of lost, repeated and wrong results
    tasks        the tasks: one per file, a periodic one, a delayed one and a broadcast
    node         the program that each node process runs
    processes    starting and killing the node processes
    run          the script: enqueue jobs, kill nodes, fetch results
    __main__     the command line and exit codes

All reported figures are measured. Each run writes to the run log before it does anything else, so `repeated` counts
real repeated runs, and `lost` counts accepted jobs that returned no result.
"""
