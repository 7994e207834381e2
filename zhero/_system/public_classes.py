"""Show a public class under the module that exports it, so that no traceback, `repr` or pickle has a private path."""

import typing


def publish(module: str, *values: object) -> None:
    """Make `module` the module of the classes among `values`."""
    for value in values:
        if isinstance(value, type) and value.__module__.startswith("zhero._"):
            # An annotation in a string is evaluated in the module of its class, which is about to change.
            annotations: dict[str, object] = vars(value).get("__annotations__", {})
            for name, text in annotations.items():
                if isinstance(text, str):
                    annotations[name] = typing.ForwardRef(text, module=value.__module__, is_class=True)
            value.__module__ = module
