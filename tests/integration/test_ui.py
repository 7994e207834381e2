"""Tests of `zhero ui` against a running node."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import urllib.request

import zhero

PATIENCE_S = 60


def test_ui_command_serves_the_dashboard_and_logs_user_actions() -> None:
    command = [sys.executable, "-m", "zhero", "ui", "--no-browser", "--cluster", "shown"]
    node = zhero.Node(cluster="shown", name="one")
    node.start()
    pipe = subprocess.PIPE
    try:
        with subprocess.Popen(command, stdout=pipe, stderr=pipe, text=True) as ui:
            try:
                assert ui.stdout is not None
                url, _, token = ui.stdout.readline().strip().partition("#token=")
                headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
                request = urllib.request.Request(f"{url}api/members", headers=headers)
                with urllib.request.urlopen(request, timeout=PATIENCE_S) as answer:
                    assert [member["name"] for member in json.load(answer)["members"]] == ["one"]
                body = json.dumps({"task": "runAction", "params": {"action": "none"}}).encode()
                request = urllib.request.Request(f"{url}api/enqueue", body, headers)
                with urllib.request.urlopen(request, timeout=PATIENCE_S) as answer:
                    assert len(json.load(answer)["done"]) == 32
                ui.send_signal(signal.SIGINT)
                _, stderr = ui.communicate(timeout=PATIENCE_S)
                assert 'user=127.0.0.1 action=enqueue request={"task": "runAction"}' in stderr
                assert ui.returncode == 0
            finally:
                ui.kill()
    finally:
        node.stop()
