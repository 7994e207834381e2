"""Run jobs in child processes.

    node --starts--> fork server --forks--> child, child, ...
      |                                       |
      +----------- one socket each -----------+

On macOS and Windows, the node starts each child itself, with `spawner` in place of `launcher`.

| process     | modules                                                                 |
|-------------|-------------------------------------------------------------------------|
| node        | `pool`, `growth`, `launcher` (controls the fork server), `connection`   |
| fork server | `fork_server`                                                           |
| child       | `job_loop`, `life_cycle`, `link` (its connection), `interrupts`         |
| several     | `protocol`, `program`, `imports`, `hooks`, `logs`, `frameworks`         |
"""
