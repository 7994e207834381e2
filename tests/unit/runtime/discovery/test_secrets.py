"""Shared secrets, the keys derived from them, and the user's key file."""

from __future__ import annotations

import os
import shutil
import stat
import subprocess
import sys
import time
from pathlib import Path

import pytest
import zmq

from zhero import Node
from zhero._cli.main import main
from zhero._runtime.discovery import secrets
from zhero._runtime.discovery.cluster import Cluster
from zhero._runtime.discovery.secrets import (
    KEY_FILE,
    PLAIN,
    PREFIX,
    Secret,
    generate,
    keyring_of,
    keys_of,
    make_secret_file,
    own_secret,
    read_secret_file,
    refresh_key_file,
    unmet_requirement,
)
from zhero._system.errors import ConfigError, RuntimeDirInvalid

PHRASE = "correct horse battery"
CHILDREN = 8


def test_generated_secret_gives_same_keys_in_every_cluster() -> None:
    one, two = generate(), generate()
    keys = keys_of(one, "shop")
    assert one.startswith(PREFIX)
    assert keys == keys_of(one, "bank")
    assert len({keys.server_public, keys.client_public, keys_of(two, "shop").server_public}) == 3
    assert keys.server_public == zmq.curve_public(keys.server_secret)


def test_passphrase_gives_different_keys_per_cluster() -> None:
    assert keys_of(PHRASE, "shop") == keys_of(PHRASE, "shop")
    assert keys_of(PHRASE, "shop").mark != keys_of(PHRASE, "bank").mark


@pytest.mark.parametrize(
    ("text", "wrong"),
    [
        pytest.param(generate(), None, id="generated"),
        (PHRASE, None),
        ("short", "keygen"),
        ("", "keygen"),
        pytest.param(generate()[:-1], "complete", id="truncated"),
        (PREFIX, "complete"),
        ("a, comma is not allowed", "commas"),
        (" a space at its end ", "spaces"),
        ("a line\nand another one", "printable"),
        ("x" * 1_001, "1000"),
    ],
)
def test_invalid_secrets_are_rejected_with_a_reason(text: str, wrong: str | None) -> None:
    requirement = unmet_requirement(text)
    assert (requirement is None) if wrong is None else (requirement is not None and wrong in requirement)


def test_repr_hides_secrets() -> None:
    key = generate()
    keyring = keyring_of(Secret((key,)), "shop")
    shown = f"{keyring!r} {keyring.keys!r} {Secret((key,))!r} {Secret((key, PHRASE))}"
    hidden = [key, PHRASE, keyring.keys[0].server_secret.decode(), keyring.keys[0].client_secret.decode()]
    assert not [text for text in hidden if text in shown]


def test_keyring_uses_the_first_secret_as_its_own_and_accepts_all_configured_secrets() -> None:
    old, new = generate(), generate()
    both = keyring_of(Secret((new, old)), "shop")
    assert both.mark == keys_of(new, "shop").mark
    assert both.marks == (keys_of(new, "shop").mark, keys_of(old, "shop").mark)
    assert len(both.allowed) == 2
    assert (PLAIN.mark, PLAIN.marks, PLAIN.allowed) == ("", ("",), {})


def test_libzmq_without_curve_is_a_clear_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(secrets.zmq, "has", lambda capability: False)
    with pytest.raises(ConfigError, match="without CURVE"):
        keyring_of(Secret((generate(),)), "shop")
    insecure = Cluster("shop", insecure=True)
    assert insecure.keyring(insecure.local_discovery()) is PLAIN


# --- the key file -------------------------------------------------------------------------------------------------


def test_key_file_is_created_once_with_private_permissions(tmp_path: Path) -> None:
    before = os.umask(0)
    try:
        secret = own_secret(tmp_path)
    finally:
        os.umask(before)
    assert own_secret(tmp_path) == secret
    assert (tmp_path / KEY_FILE).stat().st_mode & 0o777 == 0o600
    assert os.listdir(tmp_path) == [KEY_FILE]


@pytest.mark.slow
def test_concurrent_processes_agree_on_one_key(tmp_path: Path) -> None:
    code = "import sys; from pathlib import Path; from zhero._runtime.discovery.secrets import own_secret\n"
    code += "sys.stdin.read(); print(own_secret(Path(sys.argv[1])).texts[0])"
    command = [sys.executable, "-c", code, str(tmp_path)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    children = [subprocess.Popen(command, text=True, **pipes) for _ in range(CHILDREN)]  # type: ignore[call-overload]
    try:
        for child in children:
            child.stdin.close()
        outputs = [child.stdout.read() for child in children]
    finally:
        for child in children:
            child.kill()
            child.wait()
            child.stdout.close()
    assert len(set(outputs)) == 1
    assert outputs[0].startswith(PREFIX)
    assert os.listdir(tmp_path) == [KEY_FILE]


@pytest.mark.parametrize("damage", ["open", "empty", "link", "folder"])
def test_tampered_key_file_is_refused(damage: str, tmp_path: Path) -> None:
    own_secret(tmp_path)
    file = tmp_path / KEY_FILE
    if damage == "open":
        file.chmod(0o640)
    elif damage == "empty":
        file.write_text("")
    else:
        moved = file.rename(tmp_path / "moved")
        if damage == "link":
            file.symlink_to(moved)
        else:
            file.mkdir()
    with pytest.raises(RuntimeDirInvalid, match="key file"):
        own_secret(tmp_path)


def test_keygen_writes_a_private_secret_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = tmp_path / "secret"
    umask = os.umask(0)
    try:
        assert main(["keygen", str(file)]) == 0
    finally:
        os.umask(umask)
    assert capsys.readouterr().out == f"{file}\n"
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert unmet_requirement(*read_secret_file(file).texts) is None
    assert main(["keygen", str(file)]) == 1  # an existing file is not overwritten
    assert main(["keygen"]) == 0
    assert unmet_requirement(capsys.readouterr().out.strip()) is None


def test_secret_file_that_all_users_can_read_is_refused(tmp_path: Path) -> None:
    file = tmp_path / "secret"
    make_secret_file(file)
    file.chmod(0o640)
    assert Node([], secret_file=file).settings.secret is not None
    file.chmod(0o644)
    with pytest.raises(ConfigError, match=r"can be read by other users \(mode 644\): run chmod 600"):
        Node([], secret_file=file)


def test_readable_secret_file_on_a_read_only_mount_is_accepted(tmp_path: Path) -> None:
    file = tmp_path / "secret"
    make_secret_file(file)
    file.chmod(0o444)
    mount = 'mount --bind "$0" "$0" && mount -o remount,bind,ro "$0" && exec "$@"'
    command = ["unshare", "--user", "--map-root-user", "--mount", "sh", "-c", mount, str(tmp_path)]
    if not shutil.which("unshare") or subprocess.run([*command, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this system allows no private mounts")
    program = "import sys, zhero; zhero.Node([], secret_file=sys.argv[1])"
    subprocess.run([*command, sys.executable, "-c", program, str(file)], check=True, timeout=60)


def test_refreshing_the_key_file_recreates_it_if_it_was_deleted(tmp_path: Path) -> None:
    secret, file = own_secret(tmp_path), tmp_path / KEY_FILE
    file.unlink()
    refresh_key_file(tmp_path, secret)
    assert own_secret(tmp_path) == secret
    os.utime(file, (0, 0))
    refresh_key_file(tmp_path, secret)
    assert time.time() - file.stat().st_mtime < 60
    file.unlink()
    own_secret(tmp_path)
    with pytest.raises(RuntimeDirInvalid, match="differs from"):
        refresh_key_file(tmp_path, secret)
