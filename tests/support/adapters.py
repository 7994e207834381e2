"""Round trips of annotated values through their adapters and the codec."""

from typing import Any

from zhero._model.codec.adapter import Adapter
from zhero._model.codec.annotations import AnnotationScope, adapter_for, optional
from zhero._model.codec.obstacles import find_obstacle
from zhero._model.codec.saved import Saved, dump_saved, load_saved
from zhero._model.codec.values import decode, encode


def adapter_of(hint: Any) -> Adapter:
    """Return the adapter for a result with this annotation, which must need one."""
    adapter = adapter_for(hint, AnnotationScope(None))
    assert adapter is not None
    return optional(adapter)


def save(hint: Any, value: Any) -> Saved:
    return dump_saved(adapter_of(hint), value, "result")


def load(hint: Any, saved: Saved | bytes) -> Any:
    data, corrections, _ = Saved(saved) if isinstance(saved, bytes) else saved
    return load_saved(adapter_of(hint), data, corrections)


def assert_round_trip(hint: Any, value: Any) -> None:
    """Check that a value arrives unchanged, both as an argument and as a saved result."""
    adapter = adapter_of(hint)
    assert find_obstacle(hint, AnnotationScope(None)) is None
    assert adapter.load(decode(encode(adapter.dump(value), "params"))) == value
    assert load(hint, save(hint, value)) == value
