"""Django and Flask start one node per worker at boot, and finish tasks on a graceful stop, under real servers."""

import contextlib
import os
import shlex
import shutil
import signal
import subprocess
import sys

import pytest

from tests.support.ports import free_port
from tests.support.waiting import until_sync
from tests.support.web_server import TIMEOUT_S, UWSGI_GRACEFUL_STOP, environment

pytestmark = pytest.mark.slow

BODY = """
def mark():
    open("started", "w").close()
    while not os.path.exists("stopping"):
        time.sleep(0.05)
    time.sleep(1)  # outlast a server that does not wait
    open("finished", "w").close()
"""
SETUP = 'import os, zhero.django\nos.environ["DJANGO_SETTINGS_MODULE"] = "settings"\n'
FILES = {
    "wsgi.py": SETUP
    + "from django.core.wsgi import get_wsgi_application as get\napplication = zhero.django.wsgi(get())",
    "asgi.py": SETUP
    + "from django.core.asgi import get_asgi_application as get\napplication = zhero.django.asgi(get())",
    "shop/tasks.py": f"import os, time\nfrom django.tasks import task\n@task{BODY}",
    "app.py": f"import os, time, flask, zhero, zhero.flask\n@zhero.task(name='shop.tasks.mark'){BODY}"
    "application = flask.Flask('app')\nnode = zhero.flask.Zhero(application, tasks=[mark]).node\n"
    "@application.cli.command()\ndef go():\n    node.enqueue_sync(mark)\n",
}
GUNICORN = "gunicorn -w 2 -b 127.0.0.1:{port} "
UWSGI = "uwsgi --http-socket 127.0.0.1:{port} --master --processes 2 --enable-threads --die-on-term -H {prefix} {stop} "
SERVERS = [
    GUNICORN + "wsgi",
    pytest.param(GUNICORN + "--preload wsgi", marks=pytest.mark.release),
    UWSGI + "--module wsgi",
    pytest.param(UWSGI + "--lazy-apps --module wsgi", marks=pytest.mark.release),
    "uvicorn --workers 2 --port {port} asgi:application",
    pytest.param("granian --interface asgi --workers 2 --port {port} asgi:application", marks=pytest.mark.release),
    pytest.param("python manage.py runserver --noreload 127.0.0.1:{port}", marks=pytest.mark.release),
    pytest.param(GUNICORN + "app", marks=pytest.mark.release),
    pytest.param(GUNICORN + "--preload app", marks=pytest.mark.release),
    pytest.param(UWSGI + "--lazy-apps --module app", marks=pytest.mark.release),
]


@pytest.mark.parametrize("command", SERVERS, ids=lambda command: command.replace("127.0.0.1:{port} ", ""))
def test_web_workers_run_tasks_before_they_receive_any_request(project, command):
    for name, text in FILES.items():
        (project / name).write_text(text)
    with (project / "settings.py").open("a") as file:
        file.write('WSGI_APPLICATION = "wsgi.application"\nTASKS["default"]["OPTIONS"] = {}\n')
    program, *arguments = shlex.split(command.format(port=free_port(), prefix=sys.prefix, stop=UWSGI_GRACEFUL_STOP))
    path = shutil.which(program, path=os.path.dirname(sys.executable))
    if path is None:
        pytest.skip(f"{program} is not installed")
    popen_options = {"cwd": project, "env": environment(project)}

    def python(*words):
        return subprocess.run(
            [sys.executable, *words], **popen_options, capture_output=True, text=True, timeout=TIMEOUT_S
        )

    is_runserver = "runserver" in command
    if is_runserver:  # A development server would interrupt the job.
        popen_options["env"]["ZHERO_DRAIN_TIMEOUT"] = "25"
    count_nodes = (
        "import time, zhero\n"
        "with zhero.Client() as client:\n"
        "    pids = [member.pid for member in client.status_sync().members]\n"
        "print(len(pids), len(set(pids)))"
    )
    server = subprocess.Popen([path, *arguments], **popen_options, start_new_session=True)
    try:
        until_sync(lambda: python("-c", count_nodes).stdout == ("1 1\n" if is_runserver else "2 2\n"))
        if command.endswith(" app"):
            done = python("-m", "flask", "--app", "app:application", "go")
        else:
            done = python("manage.py", "shell", "-c", "from shop.tasks import mark; mark.enqueue()")
        assert done.returncode == 0, done.stderr
        until_sync((project / "started").exists)
        server.send_signal(signal.SIGINT if is_runserver else signal.SIGTERM)
        (project / "stopping").touch()
        server.wait(TIMEOUT_S)
        assert (project / "finished").exists()
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(server.pid, signal.SIGKILL)
        server.wait()
