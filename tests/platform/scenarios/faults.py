"""Some instances freeze, starve, run out of disk or memory, or disappear, while others keep running."""

import contextlib
import re
import time
from functools import partial

from ..findings import Known
from ..rig.manifests import STORE_COUNT
from ..rig.waiting import Aborted
from .known import state_is_lost
from .scenario import manifest, roll, scenario, stateful, web

on_pods = partial(scenario, platforms=("pods",))
DISK_MIB = 24
HANDOFF_S = 2.0
FULL_S = 8
"""The time for a heartbeat that reports a full disk, and for the handoff and the new replicas that follow."""
POISON_S = 300.0
"""The time for three deaths, if the job also has to wait for other suspects."""
SUSPECT_WAIT_S = 45.0
"""The longest delay of a job that has outlived two nodes."""
QUOTA_S = 10
"""The time for which the `throttled` scenario limits the CPU time of an instance."""
DEFAULT_ACCEPT_TIMEOUT_S = 10

ANY_TASK = r"\w+"
LOCAL_TASKS = "plain|threaded|isolated|parent|versioned|unversioned"
"""The tasks whose jobs stay on the node that enqueues them. All others need the owner, so they wait for a failover."""

BOTH_COPIES = state_is_lost("two pods hold both copies of the delayed queue, and both are destroyed")


@scenario("frozen", web(3), prompt=LOCAL_TASKS)
def frozen(cluster):
    """The owner's instance is suspended for long enough to be declared dead, and then continues."""
    instance, duration_s = cluster.owner(), 12
    instance.routable = False
    cluster.announce_fault(cluster.processes(instance), duration_s)
    cluster.suspend(instance, duration_s)
    time.sleep(2)
    cluster.wait_ready([instance])


# On a slow machine, the throttled owner may not answer an enqueue before the quota ends. Each call therefore
# gets the default time limit in addition to the time of the quota. A call that hangs is still an error.
@scenario("throttled", web(3), env={"ZHERO_ACCEPT_TIMEOUT": str(QUOTA_S + DEFAULT_ACCEPT_TIMEOUT_S)})
def throttled(cluster):
    """The owner's workers get 5 % of a core each. That is overload, not a fault: nothing may run twice."""
    cluster.throttle(cluster.owner(), share=0.05, duration_s=QUOTA_S)


def small_disk(cluster):
    cluster.platform.volume("shop-0", size_mib=DISK_MIB)
    stateful(cluster)


def small_stores(cluster):
    for index in range(STORE_COUNT):
        cluster.platform.volume(f"store-{index}", size_mib=DISK_MIB)
    manifest(2)(cluster)


def fill(cluster, volume):
    filler = cluster.platform.volume(volume) / "filler"
    with filler.open("wb", buffering=0) as file:
        for _ in range(10 * FULL_S):
            with contextlib.suppress(OSError):
                file.write(bytes(DISK_MIB << 20))
            time.sleep(0.1)
    filler.unlink()
    time.sleep(2)


def while_the_disk_is_full(finding, history):
    return since_the_first_refusal(finding, history) < FULL_S + HANDOFF_S


def since_the_first_refusal(finding, history):
    return finding.at - min(event.at for event in history["error"] if "QueueFull" in event.error)


FULL_DISK_WARNINGS = (r"^! journal disk full", r"^! history is incomplete", r"^! erased data is still on disk")
REFUSALS = tuple(
    Known(
        kind, "the pod refuses new jobs, also those of a running job", "QueueFull.*node web1-", while_the_disk_is_full
    )
    for kind in ("error", "dead-letter", "alarm")
)


@on_pods("full-disk", small_disk, warnings=FULL_DISK_WARNINGS, known=REFUSALS)
def full_disk(cluster):
    """Another program fills the volume of one pod for eight seconds, and takes any space that becomes free."""
    fill(cluster, "shop-0")


def before_the_handoff(finding, history):
    return since_the_first_refusal(finding, history) < HANDOFF_S


FULL_STORE = Known("error", "jobs are refused until the nodes have left the full disk", "QueueFull", before_the_handoff)


@on_pods(
    "full-disk-stores",
    small_stores,
    warnings=FULL_DISK_WARNINGS,
    known=(FULL_STORE,),
)
def full_disk_stores(cluster):
    """The volume of the owner is full for eight seconds. The other store takes over."""
    owner = cluster.owner()
    fill(cluster, owner.options["volume"])
    if cluster.owner() is owner:
        raise Aborted("the store with the full disk is still the owner")


def lose_and_replace(cluster, instances):
    cluster.lose(instances)
    time.sleep(10)
    cluster.start(len(instances))


def others(cluster, instance):
    return [other for other in cluster.live() if other is not instance]


@on_pods("lose-one", web(1, 2, machine="only"), gap_s=30, prompt=LOCAL_TASKS)
def lose_one(cluster):
    """The owner's pod disappears. It started first, so it has the two oldest nodes, and all pods share one zone."""
    lose_and_replace(cluster, [cluster.owner()])


@on_pods("lose-half", web(2), gap_s=30, prompt=ANY_TASK)
def lose_half(cluster):
    """One of two machines disappears."""
    lose_and_replace(cluster, others(cluster, cluster.owner()))


def two_machines(cluster):
    """Start two pods on one machine, and then two on another, so that the first backups are in the wrong zone."""
    for machine in ("first", "second"):
        cluster.start(2, machine=machine)


@on_pods("lose-two", two_machines, gap_s=30, prompt=LOCAL_TASKS)
@on_pods("lose-two-stores", manifest(2), gap_s=30, prompt=LOCAL_TASKS)
def lose_two(cluster):
    """The owner's machine disappears with its two pods. Their replacements start on another machine."""
    machine = cluster.owner().options["machine"]
    lost = [instance for instance in cluster.live() if instance.options["machine"] == machine]
    cluster.lose(lost)
    time.sleep(10)
    cluster.wait_ready([cluster.launch(pod.role, **pod.options | {"machine": "spare"}) for pod in lost])


@on_pods("lose-all-copies", web(2, 1), gap_s=30, prompt=LOCAL_TASKS, loss=True, known=BOTH_COPIES)
def lose_all_copies(cluster):
    """The two oldest of three pods disappear. The third has to report the loss, and to keep working."""
    cluster.lose(cluster.live()[:2])
    time.sleep(15)


def workers_with_volumes(cluster):
    for volume in ("shop-0", "shop-1"):
        cluster.start(1, "worker", volume=volume)
    cluster.start()


@on_pods("old-journal", workers_with_volumes, gap_s=30)
def old_journal(cluster):
    """A pod returns with its volume after a schedule was removed and all other pods were replaced."""
    away = cluster.owner()
    cluster.lose([away])
    time.sleep(12)
    cluster.ask("remove_schedule")
    time.sleep(70)  # longer than results are kept by default
    roll(cluster, surge=1, unavailable=0)
    old_workers = cluster.live("worker")
    cluster.start(1, "worker")
    cluster.stop(old_workers)
    cluster.record("journal_returns")
    cluster.start(1, "worker", volume=away.options["volume"])
    time.sleep(8)


def has_innocent_suspect(cluster):
    return any(re.search(r"retry task=(?!hog ).*NodeDied", event.message) for event in cluster.events("log"))


def is_poisoned(cluster):
    return any(re.search(r" task=hog .*Poisoned", event.message) for event in cluster.events("log"))


# The first rerun can kill a second pod that has a volume before it has replicated the shards of the first.
HOG_WARNINGS = (r" task=hog id=", r"^! job will retry .* error=NodeDied", r"^! shard waits for journal")
with_hog = partial(on_pods, gap_s=60, warnings=HOG_WARNINGS)


@with_hog("oom", manifest(3))
@with_hog("oom-no-volumes", web(3))
@with_hog("oom-volumes", stateful)
def out_of_memory(cluster):
    """One job kills every pod that runs it, until it is a failed job. A killed pod is replaced after three seconds."""
    cluster.ask("send_hog")
    restarts, deadline = [], time.monotonic() + POISON_S
    while restarts or not is_poisoned(cluster):
        if time.monotonic() > deadline:
            raise Aborted(f"waited {POISON_S:.0f} s for the job to become a failed job")
        full = {event.process.rpartition("-")[0] for event in cluster.events("out_of_memory")}
        for instance in cluster.live():
            if instance.name in full:
                cluster.kill([instance])
                restarts.append((time.monotonic() + 3, instance))
            else:
                cluster.is_ready(instance)
        if restarts and restarts[0][0] < time.monotonic():
            _, killed = restarts.pop(0)
            cluster.platform.disconnect(killed.placement)
            cluster.launch(killed.role, **killed.options)
        time.sleep(0.2)
    cluster.wait_ready(cluster.live())
    if has_innocent_suspect(cluster):
        time.sleep(SUSPECT_WAIT_S)
