"""The Django app configuration, for `"zhero.django"` in `INSTALLED_APPS`."""

from zhero._integrations.django.backend import start_at_request
from zhero._integrations.django.contract import AppConfig, request_started
from zhero._runtime.settings.process_kind import is_reloader
from zhero._system.concurrency.reloader_exit import is_reloader_child, wait_for_server_at_exit
from zhero._system.os.signals import treat_ctrl_break_as_ctrl_c


class ZheroConfig(AppConfig):  # type: ignore[misc]  # pyright: ignore[reportUntypedBaseClass]
    """The Django app configuration, which adds the command `manage.py zhero` and the dashboard's permission.

    If the web server's worker process did not start the node at boot, the app starts the node at the first request.
    """

    name = "zhero.django"
    label = "zhero"
    verbose_name = "zhero"

    def ready(self) -> None:
        request_started.connect(start_at_request, dispatch_uid="zhero")
        if is_reloader():
            wait_for_server_at_exit()
        elif is_reloader_child():  # On Windows, `runserver` tells the user to quit with Ctrl-Break.
            treat_ctrl_break_as_ctrl_c()
