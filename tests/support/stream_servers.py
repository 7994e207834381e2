"""One application with event streams in each framework, with its usual middleware and a database, on a real server."""

import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.request import urlopen

from .ports import free_port
from .waiting import PATIENCE_S, until_sync
from .web_server import environment

TASKS = """
import datetime, os, threading, time, zhero

@zhero.step
def say(number):
    zhero.emit(f"{number} ")

@zhero.task(retries=1, backoff=0.001)
def talk(kind):
    if kind == "flood":
        return zhero.emit("x" * 2**20)
    if kind == "broken":
        raise ValueError("confidential")
    if kind == "values":
        return zhero.emit([2**53 - 1, 2**53 + 1, -2**63, "Grüße\\u2028"])
    if kind == "count":
        for number in range(20):
            if number == 10:
                zhero.current().progress(number, 20)
                while not os.path.exists("go"):
                    if zhero.current().cancelled:
                        raise InterruptedError
                    time.sleep(0.01)
            say(number)
        return
    zhero.emit("one\\ntwo")
    attempt = zhero.current().attempt
    zhero.emit({"attempt": attempt, "on": datetime.date(2030, 1, 2)})
    zhero.current().progress(1, 2)
    while not os.path.exists("go"):
        time.sleep(0.01)
    if attempt == 1:
        raise OSError

def job_of(kind):
    return talk.options(id=kind, run_in=3600 if kind == "later" else 0)

def may_see(request, job_id):
    return job_id != "private"

async def may_see_async(request, job_id):
    return may_see(request, job_id)

users = []  # the threads that have used the database

def resources(connection_count):
    return {"connections": connection_count, "threads": len({thread for thread in users if thread.is_alive()})}
"""
_ENGINE = """
import sqlalchemy
from shop.tasks import *

engine = sqlalchemy.create_engine("sqlite:///db.sqlite3", pool_size=50)
"""
_FASTAPI = """
import zhero.fastapi
from fastapi import Depends, FastAPI
from fastapi.middleware.cors import CORSMiddleware
from fastapi.middleware.gzip import GZipMiddleware

app = FastAPI(lifespan=zhero.fastapi.lifespan(tasks=[talk]))
app.add_middleware(GZipMiddleware, minimum_size=0)
app.add_middleware(CORSMiddleware)

@app.middleware("http")
async def pass_on(request, call_next):
    return await call_next(request)

async def database():
    with engine.connect() as connection:
        yield connection

app.include_router(zhero.fastapi.router(may_see, dependencies=[Depends(database)]), prefix="/jobs")

@app.get("/start/{kind}")
async def start(kind: str):
    await job_of(kind).enqueue(kind)

@app.get("/resources")
async def show_resources():
    return resources(engine.pool.checkedout())
"""
_FLASK = """
import flask, zhero.flask

app = flask.Flask("app")
background = zhero.flask.Zhero(app, tasks=[talk])

@app.before_request
def connect():
    if "job_id" in (flask.request.view_args or ()):
        flask.g.connection = engine.connect()

@app.teardown_appcontext
def disconnect(error):
    if "connection" in flask.g:
        flask.g.connection.close()

app.add_url_rule("/jobs/<job_id>/stream", view_func=background.stream_view(may_see))
app.add_url_rule("/jobs/<job_id>/events", view_func=background.progress_view(lambda *args: may_see_async(*args)))

@app.get("/start/<kind>")
def start(kind):
    return job_of(kind).enqueue_sync(kind).id

@app.get("/resources")
def show_resources():
    return resources(engine.pool.checkedout())
"""
_DJANGO = """
from django.conf import settings

settings.configure(
    SECRET_KEY="test", ROOT_URLCONF="app", ALLOWED_HOSTS=["127.0.0.1"],
    INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes", "shop"],
    TASKS={"default": {"BACKEND": "zhero.django.Backend"}},
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3", "ATOMIC_REQUESTS": True}},
    MIDDLEWARE=[
        "app.write_audit_log",
        "django.middleware.security.SecurityMiddleware",
        "django.middleware.gzip.GZipMiddleware",
        "django.middleware.http.ConditionalGetMiddleware",
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.middleware.common.CommonMiddleware",
        "django.middleware.csrf.CsrfViewMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
    ],
)
import zhero.django
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.db import connections
from django.http import HttpResponse, JsonResponse
from django.urls import path
from shop.tasks import *

used = set()

def write_audit_log(get_response):
    def middleware(request):
        response = get_response(request)
        if response.streaming:
            connections["default"].cursor().execute("SELECT 1")
            used.add(connections["default"])
            users.append(threading.current_thread())
        return response
    return middleware

def start(request, kind):
    job_of(kind).enqueue_sync(kind)
    return HttpResponse()

def show_resources(request):
    return JsonResponse(resources(sum(other.connection is not None for other in used - {connections["default"]})))

urlpatterns = [
    path("start/<kind>", start),
    path("resources", show_resources),
    path("jobs/<job_id>/stream", zhero.django.stream_view(may_see)),
    path("jobs/<job_id>/events", zhero.django.progress_view(may_see_async)),
]
"""
THREAD_COUNT = 4
_UVICORN, _GUNICORN = "uvicorn --port {port}", f"gunicorn --threads {THREAD_COUNT} -b 127.0.0.1:{{port}}"
SERVERS = {
    "fastapi": (_ENGINE + _FASTAPI, _UVICORN),
    "django-asgi": (_DJANGO + "app = zhero.django.asgi(get_asgi_application())\n", _UVICORN),
    "django-wsgi": (_DJANGO + "app = zhero.django.wsgi(get_wsgi_application())\n", _GUNICORN),
    "flask": (_ENGINE + _FLASK, _GUNICORN),
}


class StreamServer(ExitStack):
    """One server process at a time. The file `go` in its folder lets the waiting jobs continue.

    Args:
        limits: Values for the constants of `zhero._api.streams.events`.
    """

    def __init__(self, folder: Path, name: str, **limits: float) -> None:
        super().__init__()
        self.folder, self.port = folder, free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        source, command = SERVERS[name]
        source += f"import zhero._api.streams.events\nvars(zhero._api.streams.events).update({limits})\n"
        self._command = [sys.executable, "-m", *command.format(port=self.port).split(), "app:app"]
        (folder / "shop").mkdir()
        files = {"app.py": source, "shop/__init__.py": "", "shop/tasks.py": TASKS, "pyproject.toml": ""}
        for file, text in files.items():
            (folder / file).write_text(text, encoding="utf-8")

    def start(self, **variables: str) -> None:
        self.process = subprocess.Popen(self._command, cwd=self.folder, env=environment(self.folder) | variables)
        self.enter_context(self.process)
        self.callback(self.process.terminate)
        self.callback((self.folder / "go").touch)

        def is_ready() -> bool:
            with suppress(OSError):
                return bool(self.get("resources"))
            return False

        until_sync(is_ready)

    def get(self, path: str) -> str:
        with urlopen(f"{self.url}/{path}", timeout=PATIENCE_S) as response:
            return response.read().decode()
