"""Run jobs in child processes.

    node --starts--> fork server --forks--> child, child, ...
      |                                       |
      +----------- one socket each -----------+

| process     | modules                                                                 |
|-------------|-------------------------------------------------------------------------|
| node        | `pool`, `growth`, `launcher` (controls the fork server), `connection`   |
| fork server | `fork_server`, `fork_safety`                                            |
| child       | `job_loop`, `life_cycle`, `link` (its connection), `interrupts`         |
| several     | `protocol`, `program`, `imports`, `hooks`, `logs`, `frameworks`         |
"""
