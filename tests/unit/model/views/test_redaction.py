"""Tests of the redaction of sensitive arguments."""

from __future__ import annotations

from typing import Any

import pytest

import zhero
from tests.support.fake_hub import handler_of
from zhero._api.tasks.template import HubBase, definition_of
from zhero._model.codec.values import encode
from zhero._model.schema.ids import JobId
from zhero._model.schema.limits import ERROR_MESSAGE_MAX_LENGTH
from zhero._model.schema.values import Disposition, Failure, Header, Run
from zhero._model.views.redaction import HIDDEN, LEAVES_MAX_COUNT, Redactor, redact_params
from zhero._runtime.executor.failures import TRACEBACK_MAX_BYTES
from zhero._runtime.executor.results import Raised, call_task
from zhero._system.errors import ParamsInvalid, TaskInvalid


@pytest.mark.parametrize(
    ("value", "text", "expected"),
    [
        ("s3cr3t", "no user s3cr3t here", f"no user {HIDDEN} here"),
        ("s3cr3t", "xs3cr3ty", f"x{HIDDEN}y"),
        ("it's", 'KeyError: "it\'s"', f'KeyError: "{HIDDEN}"'),
        ("a\nb\\c", "KeyError: 'a\\nb\\\\c'", f"KeyError: '{HIDDEN}'"),
        ("first line\nsecond line", "  | first line\n  | second line", f"  | {HIDDEN}\n  | {HIDDEN}"),
        (b"\x00\xffkey", "got b'\\x00\\xffkey', 00ff6b6579", f"got b'{HIDDEN}', {HIDDEN}"),
        (4711, "pin 4711 of 47110", f"pin {HIDDEN} of {HIDDEN}0"),
        (12, "pin 12 of 123, 12", f"pin {HIDDEN} of 123, {HIDDEN}"),
        ({"key-of-it": ["deep-one", ("deeper",)]}, "key-of-it deep-one deeper", f"{HIDDEN} {HIDDEN} {HIDDEN}"),
        ([], "[]", "[]"),
        (None, "None True False", "None True False"),
        (True, "None True False", "None True False"),
        ("", "as it is", "as it is"),
        ("tokenized", "the token of tokenized", f"the token of {HIDDEN}"),
    ],
)
def test_every_occurrence_of_a_sensitive_value_is_redacted(value: object, text: str, expected: str) -> None:
    assert Redactor({"token": value, "other": "user here"}, ["token", "missing"]).redact(text) == expected


def test_secret_that_contains_another_secret_is_redacted_completely() -> None:
    assert Redactor({"a": "secret", "b": "secret-and-more"}, ["a", "b"]).redact("secret-and-more") == HIDDEN


def test_sensitive_value_cut_off_by_truncation_is_still_redacted() -> None:
    redactor = Redactor({"token": "abcdefgh"}, ["token"])
    assert redactor.redact("it was abcde", "end") == f"it was {HIDDEN}"
    assert redactor.redact("fgh it was", "begin") == f"{HIDDEN} it was"
    assert redactor.redact("nothing of it", "end") == "nothing of it"
    assert redactor.redact("it was abcdefgh", "end") == f"it was {HIDDEN}"
    again = Redactor({"token": "abcab"}, ["token"])
    assert again.redact("abcab, abcab", "begin") == f"{HIDDEN}, {HIDDEN}"
    assert again.redact("abcab, abcab", "end") == f"{HIDDEN}, {HIDDEN}"
    assert again.redact("b, abcab, abca", "end") == f"b, {HIDDEN}, {HIDDEN}"


def test_too_many_sensitive_values_hide_the_whole_text() -> None:
    assert Redactor({"token": list(range(LEAVES_MAX_COUNT + 1))}, ["token"]).redact("whatever") == HIDDEN


def test_redacted_arguments_keep_their_names() -> None:
    assert redact_params({"token": "s3cr3t", "to": "ann"}, ("token",)) == {"token": HIDDEN, "to": "ann"}


# --- the `sensitive` option -------------------------------------------------------------------------------------------


def test_unknown_sensitive_name_gets_a_suggestion() -> None:
    with pytest.raises(TaskInvalid, match=r"task send: sensitive=\('tokn',\): .*'tokn'; did you mean 'token'\?"):

        @zhero.task(sensitive=("tokn",))
        def send(token: str) -> None: ...


@pytest.mark.parametrize("invalid", ["token", 3, ("",), (None,), {"token": 1}, [f"t{n}" for n in range(101)]])
def test_invalid_sensitive_option_is_rejected(invalid: Any) -> None:
    with pytest.raises(TaskInvalid, match="sensitive"):

        @zhero.task(sensitive=invalid)
        def send(**values: str) -> None: ...


def test_function_class_and_dict_tasks_can_mark_arguments_as_sensitive() -> None:
    class Send(zhero.Task):
        name = "send"
        sensitive = ("token",)

        async def run(self, token: str) -> None: ...

    @zhero.task(sensitive=["token", "key", "token"])
    def open_to_all(params: dict[str, Any]) -> None: ...

    def run(api: Any, params: dict[str, Any]) -> None: ...

    fields = {"name": "origin", "description": "", "scope": "any", "frequency": 0, "run": run, "sensitive": ("any",)}
    assert definition_of(Send()).spec.sensitive == handler_of(Send()).sensitive == ("token",)
    assert definition_of(open_to_all).spec.sensitive == ("key", "token")
    assert definition_of(zhero.task_from(fields)).spec.sensitive == ("any",)


# --- in errors ----------------------------------------------------------------------------------------------------


def failed(error: str, token: str) -> Failure:
    @zhero.task(sensitive=("token",))
    def fail(token: str) -> None:
        raise ValueError(error)

    handler = handler_of(fail)
    run = Run(JobId(1), Header("fail"), encode({"token": token}, "params"), 1, 1, 0, 0, 0)
    ending = call_task(handler.call, run.params, 1_000)
    assert isinstance(ending, Raised)
    finished = handler.decide_disposition(run, ending, None, None)  # type: ignore[arg-type]  # a last try draws no wait
    assert finished.disposition is Disposition.DEAD
    assert finished.outcome is not None
    assert finished.outcome.failure is not None
    return finished.outcome.failure


def test_exception_message_and_traceback_are_redacted() -> None:
    failure = failed("no such token: s3cr3t", "s3cr3t")
    assert failure.message == f"no such token: {HIDDEN}"
    assert "s3cr3t" not in failure.traceback
    assert "ValueError: no such token" in failure.traceback


@pytest.mark.parametrize("before", range(ERROR_MESSAGE_MAX_LENGTH - 12, ERROR_MESSAGE_MAX_LENGTH + 1))
def test_message_truncated_inside_a_secret_is_redacted(before: int) -> None:
    failure = failed("." * before + "s3cr3t-t0k3n", "s3cr3t-t0k3n")
    assert not set("s3crt0kn") & set(failure.message.replace(HIDDEN, ""))


@pytest.mark.parametrize("after", range(TRACEBACK_MAX_BYTES - 14, TRACEBACK_MAX_BYTES))
def test_traceback_truncated_inside_a_secret_is_redacted(after: int) -> None:
    failure = failed("QXZJVKWYQXZJ" + "." * after, "QXZJVKWYQXZJ")
    assert not set("QXZJKWY") & set(failure.traceback.replace(HIDDEN, ""))


def test_huge_integer_does_not_break_redaction() -> None:
    redactor = Redactor({"pin": 10**5_000, "token": "s3cr3t"}, ("pin", "token"))
    assert redactor.redact(f"s3cr3t is wrong, as is {hex(10**5_000)}") == f"{HIDDEN} is wrong, as is {HIDDEN}"


def test_encoding_error_names_the_argument_but_hides_its_value() -> None:
    @zhero.task(sensitive=("token",))
    def send(token: object) -> None: ...

    for act in (send.run, send.on(StubHub()).enqueue_soon):
        with pytest.raises(ParamsInvalid) as caught:
            act({"s3cr3t": object()})
        assert "params['token'][" in str(caught.value)
        assert "s3cr3t" not in str(caught.value)
        assert caught.value.__suppress_context__


@HubBase.register
class StubHub:
    """A stub hub that provides only the payload limit."""

    _payload_max_bytes = 1_000

    def __getattr__(self, name: str) -> Any:
        raise AssertionError(f"unexpected access to {name}")


def test_value_that_an_exception_has_shortened_is_redacted() -> None:
    token = "FAKE-abcdefghijklmnopqrstuvwxyz0123456789ABCDEFGHIJ"
    redactor = Redactor({"token": token}, ["token"])
    assert redactor.redact(f"input_value='{token[:24]}...{token[-23:]}'") == "input_value='(hidden)...(hidden)'"
    assert redactor.redact(f"a short part such as {token[:8]} stays") == "a short part such as FAKE-abc stays"
