"""A Celery application on two nodes, with the SQLAlchemy result backend on SQLite. The test's process has no node."""

import asyncio
import fractions
import tempfile
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from celery import chain, chord
from celery.exceptions import Reject, TaskRevokedError, TimeLimitExceeded, WorkerLostError

import zhero
from tests.support.celery_rig import get, shop_in
from tests.support.waiting import until_sync
from zhero._api.client.session import close_sessions

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::ResourceWarning")]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with tempfile.TemporaryDirectory() as runtime, shop_in(tmp_path_factory.mktemp("shop"), Path(runtime)) as shop:
        shop.start("one", "--queues", "celery:3", worker_prefetch_multiplier=1, task_send_sent_event=True)
        shop.start("two", "--queues", "mail:1,video:1", worker_max_memory_per_child=250_000)
        yield shop


@pytest.fixture
def shop(cluster, monkeypatch, own_runtime_dir):
    yield cluster.use(monkeypatch)
    close_sessions()


def test_each_way_of_sending_returns_the_result(shop):
    async def in_a_view():
        return shop.add.delay(4, 4)

    results = [shop.add.delay(1, 1), shop.add.apply_async([2], {"y": 2}), shop.app.send_task("shop.add", [3, 3])]
    assert [get(result) for result in [*results, asyncio.run(in_a_view())]] == [2, 4, 6, 8]


def test_job_has_the_name_the_arguments_and_the_result_of_its_task(shop):
    job = shop.finished(shop.add.delay(20, y=22))
    assert (job.name, job.params["x"], job.params["y"], job.result) == ("shop.add", 20, 22, 42)


def test_job_from_zheros_own_api_runs_the_task(shop):
    assert zhero.enqueue_sync("shop.add", {"x": 5, "y": 6}).result_sync(60) == 11


@pytest.mark.release
def test_task_passes_on_its_tags(shop):
    task_id = zhero.enqueue_sync("shop.delegate", {"x": 850}, tags={"tenant": "acme"}).result_sync(60)
    assert shop.finished(shop.app.AsyncResult(task_id)).tags == {"tenant": "acme"}


@pytest.mark.release
def test_pause_by_argument_holds_only_the_matching_task(shop):
    hub = zhero.get_hub()
    hub.pause_sync("shop.add", {"x": 700})
    paused = shop.add.delay(700)
    assert (get(shop.add.delay(701)), paused.state) == (701, "PENDING")
    hub.resume_sync("shop.add", {"x": 700})
    assert get(paused) == 700


def test_routes_priority_and_headers_reach_the_task(shop):
    found = get(shop.where.apply_async(priority=7, headers={"tenant": "acme"}))
    assert (found["key"], found["priority"], found["headers"]) == ("mail", 7, {"tenant": "acme"})
    job = shop.finished(shop.where.apply_async(priority=7))
    assert (job.queue_name, job.priority, job.attempts[0].node) == ("mail", 7, "two")
    assert shop.finished(shop.add.apply_async([1], queue="video")).queue_name == "video"
    assert shop.finished(shop.add.apply_async([1], exchange="media", routing_key="video.hd")).queue_name == "video"


@pytest.mark.release
def test_higher_priority_starts_first(shop):
    blocker = shop.hold.apply_async(["priorities"], queue="video")
    until_sync(lambda: ["priorities"] in shop.events("hold"))
    results = [shop.add.apply_async([7_000, priority], queue="video", priority=priority) for priority in (1, 9, 5)]
    shop.release("priorities")
    for result in (blocker, *results):
        get(result)
    assert [priority for number, priority in shop.events("add") if number == 7_000] == [9, 5, 1]


def test_message_without_a_queue_is_refused(shop):
    with pytest.raises(zhero.ConfigError, match="no queue for the routing key 'audio'"):
        shop.add.apply_async([1], exchange="media", routing_key="audio")


@pytest.mark.release
def test_unusual_values_are_handled_as_celery_does(shop):
    assert get(shop.add.delay("caf\udce9", ".txt")) == "caf\udce9.txt"
    assert get(shop.sleep.apply_async([0], time_limit="60")) == "slept"


@pytest.mark.release
@pytest.mark.parametrize("option", ["time_limit", "soft_time_limit"])
@pytest.mark.parametrize("value", ["soon", -1, float("nan"), 1e12])
def test_invalid_time_limit_is_refused_in_the_sender(shop, option, value):
    with pytest.raises(zhero.ParamsInvalid, match=f"shop.sleep: {option}="):
        shop.sleep.apply_async([0], **{option: value})


@pytest.mark.release
def test_invalid_time_limit_of_a_later_step_fails_only_that_step(shop):
    result = (shop.add.s(0, 0) | shop.sleep.s().set(time_limit=-1)).delay()
    with pytest.raises(zhero.ParamsInvalid, match="time_limit=-1"):
        get(result)
    assert get(result.parent) == 0


@pytest.mark.release
def test_retry_and_crash_report_outlast_an_outage_of_the_result_backend(shop):
    assert get(shop.app.send_task("shop.in_outage", ["retry"])) == "retried"
    crashed = shop.app.send_task("shop.in_outage", ["crash"])
    until_sync(lambda: "waiting for the result backend" in repr(zhero.get_hub().all_jobs_sync("shop.in_outage")))
    (shop.FOLDER / "outage").unlink()
    with pytest.raises(WorkerLostError, match="interrupted: JobCrashed"):
        get(crashed)


def test_serializer_and_compression_are_the_applications(shop):
    assert get(shop.type_of.delay(fractions.Fraction(1, 3))) == "Fraction"
    assert get(shop.total.apply_async([[1] * 100_000], compression="gzip")) == 100_000


def test_countdown_and_eta_delay_the_job(shop):
    eta = datetime.now(UTC) + timedelta(seconds=0.4)
    for result in [shop.add.apply_async([1], eta=eta), shop.add.apply_async([1], countdown=0.4)]:
        assert shop.finished(result).started_at >= eta - timedelta(milliseconds=2)


def test_expired_task_is_revoked_and_counts_as_expired(shop):
    result = shop.add.apply_async([800], countdown=0.2, expires=0.1)
    with pytest.raises(TaskRevokedError, match="expired"):
        get(result)
    assert shop.finished(result).status == "expired"
    assert [result.id] in shop.events("task_revoked")
    assert [800, 0] not in shop.events("add")


def test_chain_and_chord_run(shop):
    assert get(chain(shop.add.s(1, 1), shop.add.s(10))()) == 12
    assert get(chord([shop.add.s(n, n) for n in range(3)])(shop.total.s())) == 6


def test_failure_is_a_failed_job_that_can_be_retried(shop):
    result = shop.fail.delay("broken")
    with pytest.raises(ValueError, match="broken"):
        get(result)
    job = shop.finished(result)
    assert (job.state, job.error) == ("dead", "ValueError: broken")
    assert "raise ValueError(text)" in job.traceback
    assert zhero.get_hub().retry_sync(job.id)
    until_sync(lambda: shop.events("task_prerun").count([result.id]) == 2)


def test_retries_are_attempts_of_one_job(shop):
    result = shop.flaky.delay("a", 2)
    assert get(result) == 2
    attempts = until_sync(lambda: len(found := shop.finished(result).attempts) == 3 and found)
    assert [attempt.error for attempt in attempts] == ["Retry: ConnectionError('down')"] * 2 + [None]
    with pytest.raises(ConnectionError):
        get(shop.flaky.delay("b", 9))
    assert [retries for key, retries in shop.events("flaky") if key == "b"] == [0, 1, 2]


@pytest.mark.release
def test_retry_in_another_queue_is_not_dropped_as_a_duplicate(shop):
    assert get(shop.flaky.delay("c", 1, queue="mail")) == 1


def test_task_can_succeed_after_its_soft_time_limit(shop):
    result = shop.catches_soft_limit.delay()
    assert (get(result), shop.finished(result).status) == ("cleaned up", "succeeded")


def test_time_limit_fails_the_task_unless_the_call_raises_it(shop):
    result = shop.sleep.delay(600)
    with pytest.raises(TimeLimitExceeded):
        get(result)
    assert shop.finished(result).attempts[0].status == "timed_out"
    assert shop.events("task_prerun").count([result.id]) == 1
    assert get(shop.sleep.apply_async([0.4], time_limit=60)) == "slept"


@pytest.mark.release
@pytest.mark.parametrize("action", ["raise", "retry", "exit"])
def test_error_during_the_hard_time_limit_does_not_run_the_task_again(shop, action):
    result = shop.bad_cleanup.apply_async([action, action], time_limit=0.5, link_error=shop.errback.s())
    assert shop.finished(result).state == "dead"
    with pytest.raises(TimeLimitExceeded):
        get(result)
    assert shop.events("bad_cleanup").count([action]) == 1
    assert [error for task_id, error in shop.events("errback") if task_id == result.id] == ["TimeLimitExceeded"]


@pytest.mark.release
def test_task_that_swallows_the_hard_time_limit_keeps_its_result(shop):
    result = shop.bad_cleanup.apply_async(["swallow", "swallow"], time_limit=0.5, link_error=shop.errback.s())
    assert (shop.finished(result).status, get(result)) == ("succeeded", "swallowed")
    assert shop.events("bad_cleanup").count(["swallow"]) == 1


def test_reject_and_ignore(shop):
    assert get(shop.reject.delay(True)) == "redelivered"
    assert shop.finished(shop.reject.delay(False)).error.startswith(Reject.__name__)
    ignored = shop.ignore.delay()
    assert (shop.finished(ignored).status, ignored.state) == ("succeeded", "CUSTOM")


def test_crashed_task_runs_again_only_if_it_asks_for_that(shop):
    with pytest.raises(WorkerLostError):
        get(shop.crash.delay("early"))
    assert get(shop.crash_late.delay("late")) == "survived"
    assert shop.events("crash") == [["early"], ["late"], ["late"]]


def test_rate_limit_delays_the_second_call(shop):
    assert get(shop.rare.delay()) == "ran"
    shop.rare.delay()
    until_sync(
        lambda: [
            job
            for job in zhero.get_hub().all_jobs_sync("shop.rare").values()
            if job.reason and job.reason.kind == "limit"
        ]
    )


@pytest.mark.release
def test_child_is_replaced_above_its_memory_limit(shop):
    first, second, third = (get(shop.leak.apply_async([mib], queue="mail")) for mib in (1, 300, 1))
    assert first == second != third


def test_unique_drops_a_duplicate_and_sensitive_hides_an_argument(shop):
    first, duplicate = shop.hold_once.delay("u", "secret"), shop.hold_once.delay(name="u")
    with pytest.raises(TaskRevokedError, match="duplicate"):
        get(duplicate)
    assert "secret" not in repr(zhero.get_hub().all_jobs_sync("shop.hold_once"))
    other, last_step = shop.hold_once.delay("v"), chain(shop.add.si(1), shop.hold_once.si("u", "secret"))()
    until_sync(lambda: shop.events("hold").count(["u"]) == 2)
    assert not zhero.get_hub().search_sync("secret")
    for name in "uv":
        shop.release(name)
    assert (get(first), get(other), get(last_step)) == ("u", "v", "u")


@pytest.mark.release
@pytest.mark.parametrize(
    ("args", "kwargs", "options"),
    [
        (["4111-first"], {"y": "!"}, {"argsrepr": "('****',)"}),
        (["!"], {"y": "4111-second"}, {"kwargsrepr": "{'y': '****'}"}),
        ([[{"password": "4111-third", "text": "x" * 2_000}], []], {}, {}),
    ],
    ids=["argsrepr", "kwargsrepr", "key"],
)
def test_masked_arguments_are_hidden(shop, args, kwargs, options):
    sent = shop.add.apply_async(args, kwargs, **options)
    assert "4111-" in repr(get(sent))
    hub = zhero.get_hub()
    until_sync(lambda: hub.history_sync(text=sent.id))
    (view,) = hub.history_sync(text=sent.id)
    assert "4111-" not in repr(hub.job_sync(view.id))
    assert view.params["_celery_message"] == "(hidden)"
    assert not hub.search_sync("4111-")


@pytest.mark.release
def test_arguments_that_the_serializer_converts_stay_visible(shop):
    sent = shop.add.delay((1, {2: "a"}), (3,))
    assert get(sent)
    hub = zhero.get_hub()
    until_sync(lambda: hub.history_sync(text=sent.id))
    (view,) = hub.history_sync(text=sent.id)
    assert view.params["x"] == [1, {"2": "a"}]


@pytest.mark.release
def test_limit_by_key_holds_only_that_key(shop):
    results = [shop.per_customer.delay(*call) for call in [(1, "k1"), (1, "k2"), (2, "k3")]]
    until_sync(lambda: ["k1"] in shop.events("hold") and ["k3"] in shop.events("hold"))
    assert ["k2"] not in shop.events("hold")
    for name in ("k1", "k2", "k3"):
        shop.release(name)
    assert [get(result) for result in results] == ["k1", "k2", "k3"]


def test_signals_are_sent_in_order(shop):
    result = shop.flaky.delay("s", 1)
    shop.finished(result)
    names = [name for name, *values in shop.events() if values == [result.id] and name != "after_task_publish"]
    start = ["before_task_publish", "task_received", "task_prerun"]
    retry = ["before_task_publish", "task_retry", "task_postrun"]
    assert names == [*start, *retry, *start[1:], "task_success", "task_postrun"]
    failed = shop.fail.delay("signalled")
    shop.finished(failed)
    assert [failed.id] in shop.events("task_failure")
    assert shop.events("after_task_publish").count([result.id]) == 2
    assert shop.events("worker_init")
    assert shop.events("worker_process_init")


def test_ping_and_inspect_describe_the_cluster(shop):
    inspect = shop.app.control.inspect()
    assert inspect.ping() == {"celery@one": {"ok": "pong"}, "celery@two": {"ok": "pong"}}
    assert shop.app.control.ping(["celery@two"]) == [{"celery@two": {"ok": "pong"}}]
    assert inspect.registered()["celery@one"] == sorted(name for name in shop.app.tasks if name.startswith("shop."))
    running, waiting = (shop.hold.apply_async(["i"], queue="mail") for _ in range(2))
    later = shop.add.apply_async([1], countdown=600, queue="mail")
    (active,) = until_sync(lambda: inspect.active()["celery@two"])
    assert (active["id"], active["name"], active["args"]) == (running.id, "shop.hold", ["i"])
    assert [request["id"] for request in inspect.reserved()["celery@two"]] == [waiting.id]
    assert [entry["request"]["id"] for entry in inspect.scheduled()["celery@two"]] == [later.id]
    queried = inspect.query_task(running.id, waiting.id, "unknown")["celery@two"]
    assert {task_id: state for task_id, (state, _) in queried.items()} == {running.id: "active", waiting.id: "reserved"}
    shop.release("i")
    for command in ("revoked", "conf", "report"):
        with pytest.raises(zhero.ConfigError, match=f"command '{command}': .*`"):
            getattr(inspect, command)()
    with pytest.raises(zhero.ConfigError, match="does not support Celery's command 'shutdown'"):
        shop.app.control.shutdown()


def test_revoke_stops_a_running_task_only_with_terminate(shop):
    waiting, spared, killed = shop.add.apply_async([1], countdown=600), shop.hold.delay("r1"), shop.hold.delay("r2")
    until_sync(lambda: ["r1"] in shop.events("hold") and ["r2"] in shop.events("hold"))
    shop.app.control.revoke([waiting.id, spared.id])
    killed.revoke(terminate=True)
    for result in (waiting, killed):
        assert (result.state, shop.finished(result).status) == ("REVOKED", "cancelled")
        assert [result.id] in shop.events("task_revoked")
    shop.release("r1")
    assert get(spared) == "r1"


@pytest.mark.release
def test_task_can_terminate_a_batch_that_includes_itself(shop):
    others = [shop.hold.delay("batch"), *(shop.add.apply_async([1], countdown=600) for _ in range(3))]
    until_sync(lambda: ["batch"] in shop.events("hold"))
    aborting = shop.abort.delay([result.id for result in others])
    for result in (aborting, *others):
        with pytest.raises(TaskRevokedError):
            get(result)
        assert shop.finished(result).status == "cancelled"


@pytest.mark.release
def test_revoked_step_of_a_chain_never_runs(shop):
    last = chain(shop.hold.si("chain"), shop.add.si(900))()
    last.revoke()
    shop.release("chain")
    until_sync(lambda: [last.id] in shop.events("task_revoked"))
    assert last.state == "REVOKED"
    assert [900, 0] not in shop.events("add")


@pytest.mark.release
def test_task_that_was_revoked_before_it_was_sent_never_runs(shop):
    signature = shop.add.si(901)
    result = signature.freeze()
    result.revoke()
    signature.delay()
    assert (shop.finished(result).status, result.state) == ("skipped", "REVOKED")
    assert [901, 0] not in shop.events("add")


@pytest.mark.release
def test_revoking_by_stamp_stops_running_and_later_tasks(shop):
    def stamped(signature, batch):
        signature.stamp(batch=batch)
        return signature.delay()

    running = stamped(shop.hold.s("stamped"), 1)
    until_sync(lambda: ["stamped"] in shop.events("hold"))
    shop.app.control.revoke_by_stamped_headers({"batch": 1}, terminate=True)
    for result in (running, stamped(shop.add.s(1), 1)):
        with pytest.raises(TaskRevokedError):
            get(result)
    assert get(stamped(shop.add.s(1), 2)) == 1


def test_settings_without_effect_are_named_in_one_warning(shop):
    (warning,) = [line for line in shop.log("one").splitlines() if "no effect" in line]
    assert warning.endswith(": task_send_sent_event, worker_prefetch_multiplier")
    assert "no effect" not in shop.log("two")
