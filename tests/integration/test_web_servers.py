"""Access to a mounted dashboard under real web servers and behind nginx."""

import contextlib
import http.client
import json
import os
import shutil
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.ports import free_port
from tests.support.seeds import variants
from tests.support.waiting import until_sync
from tests.support.web_server import TIMEOUT_S, environment

pytestmark = pytest.mark.slow

FLASK = """
import os, flask, zhero.flask, zhero.web
from werkzeug.middleware.dispatcher import DispatcherMiddleware

site = flask.Flask("app")
jobs = zhero.flask.Zhero(site, tasks=[])
mounts = DispatcherMiddleware(site, {"/jobs": zhero.web.wsgi(lambda: jobs.node)})

def app(environ, start):
    return mounts(environ, lambda status, headers, *_: start(status, [*headers, ("x-pid", str(os.getpid()))]))
"""
FASTAPI = """
import os, fastapi, zhero.fastapi, zhero.web

app = fastapi.FastAPI(lifespan=zhero.fastapi.lifespan(tasks=[]))
app.mount("/jobs", zhero.web.app())

@app.middleware("http")
async def add_pid(request, call_next):
    response = await call_next(request)
    response.headers["x-pid"] = str(os.getpid())
    return response
"""
SERVERS = {
    "gunicorn": (FLASK, "gunicorn --workers 2 --bind 127.0.0.1:{port} app:app"),
    "uvicorn": (FASTAPI, "uvicorn --workers 2 --port {port} app:app"),
}
# No forwarding headers, so nothing distinguishes a proxied request from a local one.
NGINX = """
daemon off;
master_process off;
pid nginx.pid;
events {{}}
http {{
    access_log off;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
    server {{
        listen 127.0.0.1:{port};
        location / {{ proxy_pass http://127.0.0.1:{upstream}; proxy_http_version 1.1; }}
    }}
}}
"""
DJANGO_LOGIN = """
INSTALLED_APPS += ["django.contrib.auth", "django.contrib.contenttypes", "django.contrib.sessions"]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.auth.middleware.LoginRequiredMiddleware",
]
# Probes and metrics must work while the database is down.
DATABASES["default"] |= {"NAME": "missing/db.sqlite3", "ATOMIC_REQUESTS": True}
"""


def request(port, path, method="GET", *, token=None, headers=None, body=None):
    """Return the response, with its body in `text`."""
    headers = {**(headers or {}), **({"Authorization": f"Bearer {token}"} if token else {})}
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)) as connection:
        connection.request(method, f"/jobs/{path}", body, headers)
        response = connection.getresponse()
        response.text = response.read().decode()
        return response


@contextlib.contextmanager
def running(folder, port, command, **variables):
    """Run a server and wait until the dashboard behind it is ready."""

    def is_ready():
        assert server.poll() is None
        with contextlib.suppress(ConnectionError):
            return request(port, "ready").status == 200

    server = subprocess.Popen(command, cwd=folder, env=environment(folder) | variables, start_new_session=True)
    try:
        until_sync(is_ready)
        yield
        server.terminate()
        server.wait(TIMEOUT_S)
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(server.pid, signal.SIGKILL)
        server.wait()


@contextlib.contextmanager
def application(folder, server):
    source, command = SERVERS[server]
    (folder / "app.py").write_text(source)
    port = free_port()
    with running(folder, port, [sys.executable, "-m", *command.format(port=port).split()]):
        yield port


def print_token(folder):
    command = [sys.executable, "-m", "zhero", "ui", "--print-token"]
    return subprocess.check_output(command, cwd=folder, env=environment(folder), text=True, timeout=TIMEOUT_S).strip()


def statuses_of_both_workers(port, **options):
    statuses = {}

    def both_have_answered(_):
        # A worker may still be starting, and then answers 503 to a valid token.
        response = request(port, "api/members", **options)
        if response.status != 503:
            statuses.setdefault(response.headers["x-pid"], set()).add(response.status)
        return len(statuses) == 2

    with ThreadPoolExecutor(4) as pool:  # concurrent requests, or one worker may accept them all
        until_sync(lambda: True in list(pool.map(both_have_answered, range(4))))
    return set().union(*statuses.values())


@pytest.mark.parametrize("server", variants(SERVERS, in_ci=["gunicorn"]))
def test_dashboard_token_works_on_every_server_process_and_survives_a_restart(tmp_path, server):
    with application(tmp_path, server) as port:
        token = print_token(tmp_path)
        assert statuses_of_both_workers(port, token=token) == {200}
        assert statuses_of_both_workers(port) == {403}
        assert statuses_of_both_workers(port, token="0" * len(token)) == {403}
        cookie = request(port, "login", "POST", token=token).headers["set-cookie"].partition(";")[0]
    with application(tmp_path, server) as port:
        assert statuses_of_both_workers(port, token=token) == {200}
        assert statuses_of_both_workers(port, headers={"Cookie": cookie}) == {200}
        assert print_token(tmp_path) == token


@pytest.mark.release
def test_dashboard_behind_nginx_needs_the_token(tmp_path):
    nginx = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin")
    if nginx is None:
        pytest.skip("nginx is not installed")
    action = {"headers": {"Content-Type": "application/json"}, "body": json.dumps({"all": True})}
    with application(tmp_path, "gunicorn") as upstream:
        port, token = free_port(), print_token(tmp_path)
        (tmp_path / "nginx.conf").write_text(NGINX.format(port=port, upstream=upstream))
        with running(tmp_path, port, [nginx, "-p", str(tmp_path), "-c", "nginx.conf", "-e", "stderr"]):
            assert statuses_of_both_workers(port, token=token) == {200}
            assert statuses_of_both_workers(port) == {403}
            assert request(port, "").status == 403
            assert request(port, "", token=token).status == 200
            assert request(port, "api/discard", "POST", **action).status == 403
            assert request(port, "api/discard", "POST", token=token, **action).status == 200
            assert [request(port, path).status for path in ("live", "ready", "metrics")] == [200, 200, 403]


@pytest.mark.parametrize(
    "token", [pytest.param("", marks=pytest.mark.release), "a-token-for-prometheus"], ids=["no-token", "metrics-token"]
)
def test_django_probes_and_metrics_need_no_login(project, token):
    additions = {
        "settings.py": DJANGO_LOGIN,
        "urls.py": 'from django.urls import include\nurlpatterns.append(path("jobs/", include("zhero.django.urls")))',
        "wsgi.py": "import zhero.django\napplication = zhero.django.wsgi(application)",
    }
    for name, text in additions.items():
        with (project / name).open("a") as file:
            file.write(text)
    port = free_port()
    command = [sys.executable, "-m", "gunicorn", "--bind", f"127.0.0.1:{port}", "wsgi"]
    with running(project, port, command, ZHERO_METRICS_TOKEN=token):
        assert [request(port, path).status for path in ("live", "ready")] == [200, 200]
        assert request(port, "metrics").status == 403
        assert request(port, "metrics", token="not-the-metrics-token").status == 403
        metrics = request(port, "metrics", token=token).text
        assert ('zhero_backlog_jobs{task="shop.tasks.add",state="ready"} 0' in metrics) == bool(token)
        assert request(port, "api/members", token=token).status == 302
