"""Letters with one id in one call. The conversion of a keyed message of zhero 0.5.0 and its claim produces them."""

from tests.support.conversations import Node
from zhero._model.schema.mail import Letter, LetterKind, message_id
from zhero._model.schema.requests import Accepted, MailPage, ReadMail, SendMail
from zhero._model.schema.values import TaskSpec


def test_key_does_not_replace_its_message() -> None:
    node = Node(TaskSpec("chat"))
    (job,) = node.enqueue("chat")
    message = Letter(LetterKind.QUEUED, message_id("line", "1"), "line", "1", b"\x07")
    key = Letter(LetterKind.KEY, message.id, "line", "1")
    assert node.ask(SendMail(job, [message, key])) == Accepted([job])
    page = node.ask(ReadMail(job))
    assert isinstance(page, MailPage)
    assert [letter.value for letter in page.letters] == [b"\x07"]
