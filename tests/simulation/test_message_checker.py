"""A power cut explains the loss of an accepted message only if the durability level does not cover it (P1)."""

from __future__ import annotations

import pytest

from tests.sim.coverage import exemptions_in
from tests.sim.tasks import SimTask
from tests.sim.trace import InvariantViolation
from tests.support.scripts import Script
from tests.support.seeds import variants
from zhero._core.dispatch import unread
from zhero._core.replication.log import ShardLog
from zhero._model.codec.values import encode
from zhero._model.schema.ids import JobId
from zhero._model.schema.mail import Letter, LetterKind
from zhero._model.schema.requests import Accepted, SendMail
from zhero._model.schema.values import TaskSpec

QUICK = SimTask(TaskSpec("quick"), run_ms=(10, 10))
LOST = "P1: an accepted message was neither received nor reported"


def send_message(script: Script, job: JobId, number: int) -> None:
    letter = Letter(LetterKind.QUEUED, JobId(number), "item", value=encode(number, "message"))
    script.require(script.call("web-1", SendMail(job, [letter])) == Accepted([job]), "the message is accepted")


def cut_power_after_a_message(*names: str, per_host: int = 1, spares_backup: bool = False) -> Script:
    """Cut the power of a healthy cluster after its job has got a second message, restart it, and cancel the job."""
    script = Script(*names, tasks=[QUICK], per_host=per_host)
    simulation = script.simulation
    for name in names:
        script.disk(name).level = "auto"
    script.form_cluster(*names)
    job = script.enqueue("web-1", QUICK, delay_s=600)
    send_message(script, job, 1)
    script.wait(seconds=2)  # The journals sync the job and the first message.
    backups = script.delayed_queue("web-1").backups
    spared = [name for name in names if spares_backup and script.node(name).incarnation in backups]
    sent_us = simulation.now_us
    send_message(script, job, 2)

    assert simulation.cluster_checker is not None
    script.require(simulation.cluster_checker.on_blackout(simulation.live_nodes), "no other fault is active")
    script.kill(*names)
    for address in simulation.addresses:
        if address.name not in spared:
            script.disk(address.name).lose_unsynced(0)
            simulation.disk_history.record_loss(
                address.name, simulation.now_us, sent_us, simulation.machine_of(address)
            )
    for name in names:
        script.start(name)
    script.wait(seconds=30)
    script.cancel("web-1", job)  # An event reports how many messages the job still had.
    script.wait(seconds=1)
    return script


def check_messages(script: Script) -> list[str]:
    """Check that no message has disappeared, and return the exemptions that were used."""
    simulation = script.simulation
    assert simulation.cluster_checker is not None
    simulation.cluster_checker.message_checker.check_all_settled(simulation.live_nodes, simulation.now_us)
    return [name for name, _ in exemptions_in(simulation.coverage)]


def test_power_cut_of_two_hosts_may_lose_a_message() -> None:
    assert check_messages(cut_power_after_a_message("web-1", "web-2")) == [
        "P1: an accepted message was lost (every disk that had the message lost that write)"
    ]


def test_message_survives_a_power_cut_of_the_only_host() -> None:
    assert not check_messages(cut_power_after_a_message("web-1", "web-2", per_host=2))


def test_unsynced_message_on_the_only_host_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ShardLog, "durable_index", ShardLog.commit_index)
    monkeypatch.setattr(ShardLog, "needs_sync", False)
    script = cut_power_after_a_message("web-1", "web-2", per_host=2)
    with pytest.raises(InvariantViolation, match=LOST):
        check_messages(script)


def test_message_survives_on_a_backup_that_keeps_its_writes() -> None:
    assert not check_messages(cut_power_after_a_message("web-1", "web-2", "web-3", spares_backup=True))


@pytest.mark.release
@pytest.mark.parametrize("spares_backup", variants([False, True], in_ci=[True]))
def test_power_cut_does_not_explain_a_message_that_a_disk_has_kept(
    spares_backup: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unread, "MESSAGE_KINDS", ())  # The cancellation drops the messages without an event.
    script = cut_power_after_a_message("web-1", "web-2", "web-3", spares_backup=spares_backup)
    with pytest.raises(InvariantViolation, match=LOST):
        check_messages(script)
    assert not spares_backup or not [*exemptions_in(script.simulation.coverage)]
