"""The code of the tasks that use a mailbox. `features.py` defines these tasks."""

from collections.abc import Callable, Coroutine
from typing import Any

from .parents import PARENT_TASK, invoke_children
from .receivers import RECEIVER_TASKS, receive_messages
from .runs import MailRun

TASK_CODE: dict[str, Callable[[MailRun], Coroutine[Any, Any, None]]] = {
    PARENT_TASK: invoke_children,
    **dict.fromkeys(RECEIVER_TASKS, receive_messages),
}
