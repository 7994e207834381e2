"""Cron expressions and time zones.

Syntax:
    An expression has these five fields:

    - Minute: 0-59.
    - Hour: 0-23.
    - Day of the month: 1-31. `L` is the last day, and `LW` is the last weekday (Monday to Friday).
    - Month: 1-12, or `jan` to `dec`, or the full names.
    - Day of the week: 0-7, `sun` to `sat`, or the full names. Both 0 and 7 are Sunday. `fri#2` is the second Friday of
      the month, and `5L` or `L5` is the last Friday.

    In every field, `*` matches any value, `1,15` is a list, `1-5` is a range, and `*/10` matches every tenth value. A
    range may wrap around, as in `sat-sun` or `22-2`. In the two day fields, `?` means `*`. The shortcuts `@hourly`,
    `@daily`, `@weekly`, `@monthly` and `@yearly` run at the start of each hour, day, week, month or year. A prefix such
    as `CRON_TZ=Europe/Berlin` or `TZ=Europe/Berlin` can replace `tz`. Seconds, years, `15W` and `H` are not supported.

    A step starts again in each hour, day or month, so `*/45 * * * *` runs at minutes 0 and 45. For a fixed interval,
    use `frequency`.

    The two day fields combine as in Debian's cron. If neither starts with `*`, a day matches if *either* field matches.
    Otherwise *both* must match, as they always must in Celery. `0 9 1-7 * mon` therefore runs on days 1 to 7 and on
    every Monday. For the first Monday, write `0 9 * * mon#1`.

    A scheduled run gets no arguments. To pass some, use a dynamic schedule.

Runs:
    - **Daylight saving time** is handled as in Debian's cron. A run in the skipped hour starts right after the change,
      and a run in the repeated hour happens once. An expression with `*` in the minute or hour field follows real time,
      so `0 * * * *` runs 23 or 25 times on such a day.
    - **Clock changes.** The schedule follows the system clock. If the clock is set back by less than three hours, no
      run is repeated.
    - **Missed runs.** The most recent missed run happens once. This applies after downtime if the nodes have a journal,
      after a failover, and when a deploy brings back a task that an earlier one had removed. A failover can delay a run
      by several seconds.
    - **`run_on_start`** makes a new schedule treat the most recent matching time as a missed run. `planned_at` is that
      time, and `max_late` and `expires` count from it.
    - **`max_late`** skips a run that cannot start in time by the worker's clock, whatever has delayed it. Retries are
      not limited.
    - **Overlap.** A run is skipped while the previous one is unfinished, or waits for a retry. With `scope="all"`, only
      the busy nodes skip it. A `jitter` that is longer than the time between two runs also makes the schedule skip
      runs.
    - **Failures.** If the next run is due, and a retry would start more than 15 minutes after the failed run was first
      due, the failed run becomes a failed job and the next run starts. With `reenqueue_on_error=False`, the run gets
      all its retries, and the schedule stops if they fail.
    - **Rate limits.** Choose a `rate` above that of the schedule. Because of the safety margin of 3% in each rate
      limit, `rate="1/h"` delays an hourly run by more than a minute.
"""
