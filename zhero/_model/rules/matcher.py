"""Which jobs a `Selector` selects. Listings, bulk actions and pauses all use these rules."""

from collections.abc import Collection

from ..schema.payloads import NO_PARAMS, CarriedHeaders
from ..schema.selectors import Selector
from ..schema.tags import tag_headers
from ..schema.values import Header
from .codec import Codec
from .policies import Policies, work_of


class Matcher:
    """A selector, prepared for many jobs.

    Attributes:
        tag_headers: The carried headers that a job must have.
        has_params: Whether the selector has arguments, so that a job's header is not enough to decide.
    """

    def __init__(self, selector: Selector, codec: Codec) -> None:
        self.selector, self._codec = selector, codec
        self.tag_headers = tag_headers(selector.tags)
        self.has_params = selector.where != NO_PARAMS
        values = [(name, codec.read_param(selector.where, name, None)) for name in selector.defaults]
        self._defaults = [(name, value) for name, value in values if value is not None]

    def matches_header(self, header: Header, policies: Policies) -> bool:
        """Check the task, the tags and the queue of a job."""
        task, queue = self.selector.task, self.selector.queue
        if task not in ("", header.task) or not self.matches_tags(header.carried):
            return False
        return not queue or queue == (work_of(header, policies)[2] or header.queue)

    def matches_tags(self, carried: CarriedHeaders) -> bool:
        return all(map(carried.__contains__, self.tag_headers))

    def matches_params(self, params: bytes, sensitive: Collection[str] = ()) -> bool:
        """Check the arguments of a job. One in `sensitive` never matches, because that would confirm a guess."""
        if not self.has_params:
            return True
        codec, where = self._codec, self.selector.where
        if any(codec.read_param(where, name, None) is not None for name in sensitive):
            return False
        # A job does not store the arguments that its caller has omitted.
        omitted = [(name, value) for name, value in self._defaults if codec.read_param(params, name, None) is None]
        return codec.matches(codec.values.fill(params, omitted) if omitted else params, where)
