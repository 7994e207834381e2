"""Older pause rules never override newer ones, however late they arrive."""

from __future__ import annotations

from itertools import permutations

import pytest

from zhero._core.effects.time import Time
from zhero._core.membership.pauses import Pauses
from zhero._model.schema.limits import PAUSES_MAX_COUNT
from zhero._model.schema.values import Pause

YEAR_MS = 365 * 24 * 3600 * 1000
OLD_PAUSE = Pause("mail", at_ms=1_000)
ENDINGS = {"resumed": Pause("mail", at_ms=2_000, is_lifted=True), "expired": Pause("mail", at_ms=2_000, until_ms=3_000)}


@pytest.mark.parametrize("ending", ENDINGS)
def test_old_pause_does_not_return_after_a_newer_rule_has_ended(ending: str) -> None:
    pauses = Pauses(Time())
    pauses.merge([ENDINGS[ending]], 2_000)
    pauses.tick(YEAR_MS)
    pauses.merge([OLD_PAUSE], YEAR_MS)
    assert pauses.active == []


@pytest.mark.parametrize("ending", ENDINGS)
def test_returning_member_drops_its_old_pause(ending: str) -> None:
    pauses = Pauses(Time())
    pauses.merge([OLD_PAUSE], YEAR_MS)
    pauses.merge([ENDINGS[ending]], YEAR_MS)
    assert (pauses.active, pauses.tasks) == ([], set())


def test_longest_of_simultaneous_pauses_wins_in_any_order() -> None:
    for rules in permutations([Pause("mail", at_ms=2_000), *ENDINGS.values()]):
        pauses = Pauses(Time())
        pauses.merge(rules, 2_000)
        assert pauses.known == [Pause("mail", at_ms=2_000)]


def test_full_table_forgets_the_oldest_ended_rule_for_a_new_pause() -> None:
    pauses = Pauses(Time())
    ended = [Pause(f"task-{at_ms}", at_ms=at_ms, is_lifted=True) for at_ms in range(PAUSES_MAX_COUNT, 0, -1)]
    pauses.merge(ended, 5_000)
    pauses.merge([OLD_PAUSE], 5_000)
    assert pauses.known == [OLD_PAUSE, *ended[:-1]]


def test_table_of_active_pauses_has_no_capacity_for_another() -> None:
    pauses = Pauses(Time())
    pauses.merge([Pause(f"task-{number}", at_ms=1) for number in range(PAUSES_MAX_COUNT)], 5_000)
    assert pauses.lacks_capacity_for(OLD_PAUSE)
    assert not pauses.lacks_capacity_for(Pause("task-0", at_ms=2, is_lifted=True))
