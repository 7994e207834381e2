"""Delayed jobs and periodic tasks.

`scheduler.py` makes due jobs ready and creates the runs of interval tasks, and `cron_scheduler.py` creates those of
cron tasks. The delayed shard stores their schedules (`shard/schedules.py`). The schedules that an application creates
with `plan` are advanced by `dynamic_scheduler.py`.
"""
