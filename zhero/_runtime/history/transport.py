"""Send history requests to members through a node or a client, and decode the replies."""

from collections.abc import Awaitable, Callable

from zhero._model.codec.encodings import WireInvalid
from zhero._model.schema.history import AskHistory, HistoryReplies
from zhero._model.schema.members import MemberInfo
from zhero._model.schema.requests import Answer, Call, Refused
from zhero._model.views.refusals import error_from_refusal
from zhero._system.errors import Bug

from .records import Reply, Request, pack_request, unpack_reply

Ask = Callable[[Call], Awaitable[Answer]]


async def ask_members(
    ask: Ask, request: Request, member: MemberInfo | None = None
) -> tuple[list[tuple[MemberInfo, Reply]], list[str]]:
    """Send a request to one member or to all. Return the replies, and the names of the members that did not reply."""
    answer = await ask(AskHistory(pack_request(request), None if member is None else member.incarnation))
    if isinstance(answer, Refused):
        raise error_from_refusal(answer)
    if not isinstance(answer, HistoryReplies):
        raise Bug(f"a history request got an unexpected reply of type {type(answer).__name__}")
    replies: list[tuple[MemberInfo, Reply]] = []
    silent = list(answer.unreachable)
    for reply in answer.replies:
        try:
            replies.append((reply.member, unpack_reply(reply.data)))
        except WireInvalid:
            silent.append(reply.member.name)
    return replies, silent


async def ask_member(ask: Ask, request: Request, member: MemberInfo) -> Reply | None:
    """Send a request to one member. Return None if it is unknown whether the member has carried it out."""
    replies, _ = await ask_members(ask, request, member)
    return replies[0][1] if replies else None
