"""The cluster accepts the shape of a call exactly if Python can make that call."""

import inspect
from itertools import combinations, product

import pytest

from zhero._api.tasks.signature import describe_parameters
from zhero._core.calls.headers import JobHeaders
from zhero._model.schema.call_shapes import CallShape, find_parameters, find_shape
from zhero._model.schema.definitions import Definition
from zhero._model.schema.requests import Enqueue
from zhero._model.schema.values import TaskSpec

SIGNATURES = ["", "a", "a, b=1", "a, b", "b, a", "a, /, b=1", "a, *, b", "a, *, b=1", "a, *r", "a, **k", "*r, **k"]
KEYWORDS = [names for count in range(4) for names in combinations(("a", "b", "c d"), count)]


def parameters(signature):
    function = eval(f"lambda {signature}: None")
    return find_parameters(["x", describe_parameters([*inspect.signature(function).parameters.values()]).word])


def valid_calls(signature):
    function, valid = eval(f"lambda {signature}: None"), set()
    for count, names in product(range(4), KEYWORDS):
        try:
            function(*range(count), **dict.fromkeys(names))
        except TypeError:
            continue
        valid.add((count, names))
    return valid


@pytest.mark.parametrize("signature", SIGNATURES)
def test_parameters_accept_the_calls_that_python_accepts(signature):
    accepts = parameters(signature).accepts
    accepted = {call for call in product(range(4), KEYWORDS) if accepts(find_shape([CallShape(*call).word]))}
    assert accepted == valid_calls(signature)


@pytest.mark.parametrize("new", SIGNATURES)
def test_parameters_cover_others_if_they_accept_all_their_calls(new):
    covered = [old for old in SIGNATURES if parameters(new).covers(parameters(old))]
    assert covered == [old for old in SIGNATURES if valid_calls(old) <= valid_calls(new)]


@pytest.mark.parametrize("word", ["call:", "call:x", "call:²", "takes:", "takes:a;;;x;", "takes:;;;;;;"])
def test_invalid_word_is_unknown(word):
    assert (find_shape([word]), find_parameters([word])) == (None, None)


def test_valid_calls_share_one_definition_outside_a_deploy_so_that_they_stay_in_order():
    code = Definition(optional=(parameters("a, b=1").word,), takes_any=True, has_signature=True)
    headers = JobHeaders({"mail": TaskSpec("mail", definition=code.text)}, {})

    def stored(*shape):
        job = Definition(required=(CallShape(*shape).word,), has_signature=True)
        return headers.for_call(Enqueue("mail", [], definition=job.text), 0).definition

    assert stored(1, ()) == stored(2, ()) == stored(0, ("a", "b")) != stored(3, ())
