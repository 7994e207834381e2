"""The task table hash, which members of different releases compare."""

from zhero._core.membership.member_list import hash_task_table
from zhero._model.schema.constraints import LimitSpec, UniqueRule
from zhero._model.schema.values import Pause, TaskSpec


def test_hash_of_task_options_stays_the_same_across_releases() -> None:
    """The hashed text contains field and class names, so a rename would change the hash."""
    limit, unique = LimitSpec("db", running=2, by="user"), UniqueRule(("user",), "replace")
    spec = TaskSpec("t", cron="0 9 * * * UTC", limits=(limit,), unique=unique)
    assert hash_task_table({"t": spec}, [Pause("t", at_ms=5)]) == 4155855854121071045
