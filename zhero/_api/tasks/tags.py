"""The caller's part of tags: parsing them, and combining them with those that new jobs inherit."""

from collections.abc import Mapping
from typing import cast

from zhero._model.rules.tags import check_tags
from zhero._model.schema.tags import Tags
from zhero._system.errors import ParamsInvalid


def parse_tags(value: object, base: Tags = ()) -> Tags:
    """Convert a dict of tags, which override those in `base` by name.

    Raises:
        ParamsInvalid: A tag is invalid, or there are too many.
    """
    if not isinstance(value, Mapping):
        raise ParamsInvalid(f"tags: expected a dict such as {{'tenant': 'acme'}}, not {type(value).__name__}")
    merged = dict(base)
    for name, text in cast("Mapping[object, object]", value).items():
        if not isinstance(name, str) or not isinstance(text, str):
            raise ParamsInvalid(f"tags: the name and the value of the tag {name!r} must be strings: use str()")
        merged[str.__str__(name)] = str.__str__(text)  # A member of a string enum becomes its value.
    tags = tuple(sorted(merged.items()))
    if problem := check_tags(tags):
        raise ParamsInvalid(f"tags: {problem}")
    return tags


def with_inherited(tags: Tags, inherited: Tags) -> Tags:
    """Return the tags of a new job that has the option `tags`, or raise `ParamsInvalid` if they are too many."""
    return parse_tags(dict(tags), inherited) if tags and inherited else tags or inherited
