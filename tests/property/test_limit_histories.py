"""The stored starts and pauses of limits agree after merging, in whatever order the shards merge."""

from __future__ import annotations

from itertools import permutations

from hypothesis import given
from hypothesis import strategies as st

from tests.support.examples import search_settings
from tests.support.shard_logs import merged, new_log
from zhero._core.replication.log import ShardLog
from zhero._model.schema.constraints import LimitHistory, LimitPause
from zhero._model.schema.entries import Imported
from zhero._model.schema.records import Chunk
from zhero._model.schema.timestamps import Version

small = st.integers(0, 2)
pauses = st.builds(
    LimitPause, st.builds(Version, small, small), st.booleans(), small, small, st.just("t"), st.just(b"\x80")
)
histories = st.lists(
    st.builds(LimitHistory, st.sampled_from("ab"), st.just(b""), small, st.none() | pauses), max_size=3
)


def log_with(name: str, items: list[LimitHistory]) -> ShardLog:
    log = new_log(name)
    log.append(Imported(log.id, Chunk(limit_histories=items)))
    return log


@given(st.tuples(histories, histories, histories))
@search_settings(100)
def test_merge_is_commutative_associative_and_idempotent(items: tuple[list[LimitHistory], ...]) -> None:
    a, b, c = map(log_with, "abc", items, strict=False)
    expected = log_with("all", [item for group in items for item in group]).shard.queue.limiter_states.histories
    for first, second, third in permutations((a, b, c)):
        assert merged("in order", first, second, third).shard.queue.limiter_states.histories == expected
        assert merged("grouped", first, merged("pair", second, third)).shard.queue.limiter_states.histories == expected
    assert merged("repeated", a, b, a, c, b).shard.queue.limiter_states.histories == expected
