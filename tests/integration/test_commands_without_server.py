"""Tests of Django's management commands and of `flask` commands that enqueue jobs while the server is down."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

TIMEOUT_S = 60

DJANGO_SERVER = """
import sys, wsgi, zhero.django
node = zhero.django.get_hub()
print([node.result_sync(id, 30)["value"] for id in sys.argv[1:]])
"""
DJANGO_COMMAND = """
from django.db import transaction
from shop.tasks import add
with transaction.atomic():
    deferred = add.using(backend="after").enqueue(1)
print(deferred.id, add.enqueue(2).id)
"""
FLASK_APP = """
import sys, flask, zhero, zhero.flask

@zhero.task
def double(number: int) -> int:
    return 2 * number

app = flask.Flask(__name__)
node = zhero.flask.Zhero(app, tasks=[double], cluster="named-in-code", solo_after=0.1).node

@app.cli.command()
def send():
    print(double.enqueue_sync(1).id, node.enqueue_sync(double, {"number": 2}).id, double.on(node).enqueue_soon(3).id)

if __name__ == "__main__":
    node.start()
    print([node.result_sync(id, 30) for id in sys.argv[1:]])
"""


@pytest.fixture(autouse=True)
def default_journal(own_runtime_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("ZHERO_DATA_DIR")


def python(folder: Path, *arguments: str) -> str:
    """Run Python, and return the last line of its output, or of its traceback if it fails."""
    done = subprocess.run([sys.executable, *arguments], cwd=folder, capture_output=True, text=True, timeout=TIMEOUT_S)
    return (done.stderr if done.returncode else done.stdout).splitlines()[-1]


@pytest.mark.release
def test_management_command_enqueues_while_the_server_is_down(project: Path) -> None:
    (project / "server.py").write_text(DJANGO_SERVER)
    command = ("manage.py", "shell", "-c", DJANGO_COMMAND)
    refusal = python(project, *command)
    assert "manage.py zhero" in refusal
    assert "no node has used the data directory" in refusal
    assert python(project, "server.py") == "[]"
    assert python(project, "server.py", *python(project, *command).split()) == "[2, 3]"


def test_flask_command_enqueues_while_the_server_is_down(tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text(FLASK_APP)
    assert python(tmp_path, "app.py") == "[]"
    assert python(tmp_path, "app.py", *python(tmp_path, "-m", "flask", "send").split()) == "[2, 4, 6]"
