"""Tests of the log format of `zhero run`, and of how it imports a node."""

from __future__ import annotations

import logging
import sys
from pathlib import Path

import pytest

from zhero._api.hosting.console_log import ConsoleFormatter
from zhero._cli.main import main
from zhero._cli.run import PASSWORD_MIN_LENGTH, import_node
from zhero._system.errors import ConfigError


def test_log_line_has_a_timestamp_and_optional_colour() -> None:
    record = logging.LogRecord("zhero", logging.ERROR, "", 0, "! failed", None, None)
    record.created, record.msecs = 0.0, 7.0
    plain = ConsoleFormatter(colours=False).format(record)
    assert plain.endswith(":00.007 ! failed")
    assert ConsoleFormatter(colours=True).format(record) == f"\x1b[31m{plain}\x1b[0m"


@pytest.mark.parametrize(
    ("colour", "code"),
    [("black", "30"), ("green", "32"), ("white", "37"), ("grey", "90"), ("gray", "90"), ("bold", "1"), ("info", None)],
)
def test_log_line_uses_the_requested_colour(colour: str, code: str | None) -> None:
    record = logging.LogRecord("zhero", logging.INFO, "", 0, "hi", None, None)
    record.colour = colour
    plain = ConsoleFormatter(colours=False).format(record)
    assert ConsoleFormatter(colours=True).format(record) == (plain if code is None else f"\x1b[{code}m{plain}\x1b[0m")


@pytest.mark.parametrize(
    ("reference", "expected"),
    [
        ("app", "MODULE:NODE"),
        ("no_such_module:node", "no_such_module"),
        ("json:no_such_name", "no_such_name"),
        ("json:JSONDecoder", "neither a zhero.Node"),
        ("json:loads", "TypeError"),
    ],
)
def test_import_path_that_does_not_lead_to_a_node_is_rejected(reference: str, expected: str) -> None:
    with pytest.raises(ConfigError, match=expected):
        import_node(reference)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_byte_order_mark_is_not_part_of_the_password(
    encoding: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "password"
    file.write_text("x" * (PASSWORD_MIN_LENGTH - 1) + "\r\n", encoding)
    assert main(["run", "--web-password-file", str(file)]) == 2
    assert f"use a password of {PASSWORD_MIN_LENGTH} characters" in capsys.readouterr().err


@pytest.mark.skipif(sys.platform == "win32", reason="zhero reads no permissions on Windows")
def test_password_file_that_all_users_can_read_is_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "password"
    file.write_text("x" * PASSWORD_MIN_LENGTH)
    file.chmod(0o644)
    assert main(["run", "--web-password-file", str(file)]) == 2
    assert "run chmod 600" in capsys.readouterr().err
