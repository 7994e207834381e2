"""The dashboard in a browser: mounted in each framework, behind a password, with an outbox, and on several hosts."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import sqlalchemy as sa
from playwright.async_api import Browser, Page, expect
from sqlalchemy.orm import Session

import zhero
from tests.support.django_project import project
from tests.support.ports import free_port, needs_loopback_range
from tests.support.waiting import until
from tests.support.web_server import environment
from zhero._dashboard.server import DashboardServer
from zhero._dashboard.site import Dashboard
from zhero.sqlalchemy import Outbox

from .harness import MARKS, PATIENCE_S, Cluster, Window, is_ready, window

__all__ = ["project"]
pytestmark = [*MARKS, pytest.mark.release]

TASKS = """
import zhero

@zhero.task
def add(a: int, b: int = 1) -> int:
    return a + b
"""
FASTAPI = """
import fastapi, zhero.fastapi, zhero.web

app = fastapi.FastAPI(lifespan=zhero.fastapi.lifespan(tasks=[add]))
app.mount("/jobs", zhero.web.app())
"""
FLASK = """
import flask, zhero.flask, zhero.web
from werkzeug.middleware.dispatcher import DispatcherMiddleware

app = flask.Flask("app")
jobs = zhero.flask.Zhero(app, tasks=[add])
app.wsgi_app = DispatcherMiddleware(app.wsgi_app, {"/jobs": zhero.web.wsgi(lambda: jobs.node)})
"""
GUNICORN = "gunicorn --threads 4 --bind 127.0.0.1:{port}"
DJANGO = {
    "settings.py": """
INSTALLED_APPS += [f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes", "messages", "sessions")]
MIDDLEWARE = [
    "django.middleware.security.SecurityMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.common.CommonMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
PROCESSORS = [f"django.contrib.{name}.context_processors.{name}" for name in ("auth", "messages")]
BACKEND = "django.template.backends.django.DjangoTemplates"
TEMPLATES = [{"BACKEND": BACKEND, "APP_DIRS": True, "OPTIONS": {"context_processors": PROCESSORS}}]
STATIC_URL = "static/"
""",
    "urls.py": """
from django.contrib import admin
from django.urls import include
urlpatterns += [path("admin/", admin.site.urls), path("jobs/", include("zhero.django.urls"))]
""",
    "wsgi.py": "import zhero.django\napplication = zhero.django.wsgi(application)",
}


def python(folder: Path, command: str, **variables: str) -> str:
    arguments, variables = [sys.executable, *command.split()], environment(folder) | variables
    return subprocess.check_output(arguments, cwd=folder, env=variables, text=True, timeout=PATIENCE_S).strip()


@contextlib.asynccontextmanager
async def mounted(folder: Path, command: str) -> AsyncIterator[str]:
    """Run a web server, and yield the address of its dashboard."""
    port = free_port()
    url, arguments = f"http://127.0.0.1:{port}/jobs/", command.format(port=port).split()
    server = await asyncio.create_subprocess_exec(sys.executable, "-m", *arguments, cwd=folder, env=environment(folder))
    try:
        await until(lambda: is_ready(url))
        yield url
    finally:
        server.terminate()
        await server.wait()


async def enqueue_and_find_the_result(page: Page, url: str, task: str, result: str = "42") -> None:
    tab = Window(page, url, [])
    page.on("pageerror", lambda error: tab.errors.append(str(error)))
    await tab.go(f"task?name={task}")
    await tab.press("Enqueue")
    await page.locator("[name='param:a']").fill("41")
    await tab.confirm("Enqueue")
    await tab.go("history")
    await expect(tab.rows().locator("[data-name='Result or error']")).to_contain_text(result)
    await tab.check("mounted")


@pytest.mark.parametrize(
    ("source", "command"),
    [(FASTAPI, "uvicorn --port {port} app:app"), (FLASK, f"{GUNICORN} app:app")],
    ids=["fastapi", "flask"],
)
async def test_mounted_dashboard_works_after_a_login_with_the_token(
    browser: Browser, tmp_path: Path, source: str, command: str
) -> None:
    (tmp_path / "app.py").write_text(TASKS + source)
    async with mounted(tmp_path, command) as url:
        page = await browser.new_page()
        await page.goto(url.removesuffix("/"))
        await page.locator("input").fill(python(tmp_path, "-m zhero ui --print-token"))
        await page.keyboard.press("Enter")
        await expect(page.locator("h1")).to_have_text("Overview")
        await enqueue_and_find_the_result(page, url, "add")
        await page.get_by_role("button", name="Log out").click()
        await expect(page.locator("#nav")).to_have_count(0)
        await page.close()


async def test_dashboard_in_django_works_after_the_login_of_the_admin(browser: Browser, project: Path) -> None:
    for name, text in DJANGO.items():
        with (project / name).open("a") as file:
            file.write(text)
    python(project, "manage.py migrate")
    command = "manage.py createsuperuser --noinput --username ann --email ann@example.com"
    python(project, command, DJANGO_SUPERUSER_PASSWORD="correct horse")
    async with mounted(project, f"{GUNICORN} wsgi") as url:
        page = await browser.new_page()
        await page.goto(url.replace("/jobs/", "/admin/login/?next=/jobs/"))
        await page.get_by_label("Username").fill("ann")
        await page.get_by_label("Password").fill("correct horse")
        await page.keyboard.press("Enter")
        await expect(page.locator("h1")).to_have_text("Overview")
        await enqueue_and_find_the_result(page, url, "shop.tasks.add", '"value":42')
        await page.close()


def private_file(path: Path) -> str:
    path.touch(0o600)
    path.write_text(secret := secrets.token_hex(32))
    return secret


async def test_password_opens_the_dashboard(cluster: Cluster, browser: Browser, tmp_path: Path) -> None:
    password = private_file(tmp_path / "password")
    await asyncio.to_thread(cluster.deploy, TASKS, "--data-dir", "auto", "--web-password-file", "password")
    url = cluster.urls[0]
    stranger = await browser.new_page(http_credentials={"username": "ann", "password": "a wrong password"})
    assert (await stranger.request.get(f"{url}api/overview")).status == 401
    page = await browser.new_page(http_credentials={"username": "ann", "password": password})
    await enqueue_and_find_the_result(page, url, "add")
    assert "user=ann action=enqueue" in (tmp_path / "web-1.log").read_text()


async def test_overview_counts_the_rows_of_an_outbox(browser: Browser, tmp_path: Path) -> None:
    @zhero.task(name="receipt")
    async def receipt() -> None: ...

    engine, metadata = sa.create_engine(f"sqlite:///{tmp_path}/shop.db"), sa.MetaData()
    outbox = Outbox(engine, metadata)
    metadata.create_all(engine)
    node = zhero.Node([receipt, outbox.task])
    async with node, DashboardServer(site := Dashboard(node), "127.0.0.1", 0) as server:
        tab = await window(browser, site.link(server.url))
        await tab.go("overview")
        tile = tab.page.locator(".tile", has_text="Outbox")
        await expect(tile).to_have_text("Outbox0empty")
        with Session(engine) as session, session.begin():
            outbox.enqueue(session, receipt)
        await tab.go("history?task=receipt")
        await expect(tab.rows()).to_contain_text("succeeded")
        outbox.table.drop(engine)
        await tab.go("overview")
        await expect(tile).to_contain_text("unknown")
        await expect(tab.page.locator("main .note")).to_contain_text("outbox default is not being checked")
        await tab.check_both_widths("outbox")
    outbox.close()
    engine.dispose()


@needs_loopback_range
async def test_death_of_one_of_several_hosts_keeps_the_totals_and_names_its_history(
    cluster: Cluster, browser: Browser, tmp_path: Path
) -> None:
    private_file(secret := tmp_path / "secret")
    port = free_port()
    endpoints = [f"tcp://127.0.0.{number}:{port}" for number in (1, 2, 3)]
    options = ["--bind", f"tcp://127.0.0.{{number}}:{port}", "--data-dir", "host-{number}", "--secret-file", "secret"]
    await asyncio.to_thread(cluster.deploy, TASKS, *options, *[f"--join={endpoint}" for endpoint in endpoints])
    async with zhero.Client(join=endpoints[2], secret_file=secret) as client:
        jobs = await client.enqueue_many("add", [{"a": number} for number in range(40)])
        await until(lambda: _has_entries(client, 40))
        nodes = {job.id: job.node for job in await client.history()}
    assert nodes.keys() == {job.id for job in jobs}
    tab = await window(browser, cluster.urls[0])
    await tab.go("overview")
    total = tab.page.locator(".tile small").first
    await expect(total).to_have_text("40 succeeded")
    cluster.nodes[2].kill()
    notes = tab.page.locator("main .note")
    await expect(notes).to_contain_text(["The history of web-3 is missing", "web-3 died"])
    await tab.refresh_twice()
    assert await total.inner_text() == "40 succeeded"
    await tab.check_both_widths("hosts-overview")
    await tab.go("members")
    await expect(tab.rows("Dead members")).to_contain_text("missing")
    await tab.check_both_widths("hosts-members")
    await tab.go("history")
    await expect(notes).to_contain_text(["The history of web-3 is missing"])
    await expect(tab.rows()).to_have_count(sum(node != "web-3" for node in nodes.values()))
    await tab.check_both_widths("hosts-history")
    await tab.go(f"job?id={next(job for job, node in nodes.items() if node == 'web-3')}")
    await expect(notes).to_contain_text(["The history of web-3 is missing"])
    await tab.check_both_widths("hosts-job")
    await tab.page.goto(f"{tab.url}#/job?id=order-7")
    await expect(tab.page.locator(".empty")).to_contain_text("web-3 died, and the history that is missing")


async def _has_entries(client: zhero.Client, count: int) -> bool:
    return len(await client.history()) == count
