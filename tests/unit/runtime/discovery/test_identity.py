"""Per-node keys: key files, allow lists, and the link between node ids and keys."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
import zmq

from zhero._cli.main import main
from zhero._model.schema.ids import NodeId
from zhero._runtime.discovery.identity import (
    ALLOW_MAX_COUNT,
    PUBLIC_PREFIX,
    make_key_file,
    new_id,
    prefix_of,
    public_text,
    read_identity,
)
from zhero._runtime.discovery.secrets import Keyring, generate, keys_of
from zhero._runtime.settings.resolve import resolve
from zhero._runtime.storage.journal.journal import Journal
from zhero._system.errors import ConfigError, DataDirInvalid


def test_key_file_is_private_and_never_overwritten(tmp_path: Path) -> None:
    before = os.umask(0)
    try:
        public = make_key_file(tmp_path / "key")
    finally:
        os.umask(before)
    assert (tmp_path / "key").stat().st_mode & 0o777 == 0o600
    assert public.startswith(PUBLIC_PREFIX)
    with pytest.raises(FileExistsError):
        make_key_file(tmp_path / "key")


def test_node_identity_is_loaded_from_a_key_file_and_an_allow_list(tmp_path: Path) -> None:
    own, other, third = (make_key_file(tmp_path / name) for name in "abc")
    (tmp_path / "allow").write_text(f"# web\n{own} web-1\n\n{other}\n")
    identity = read_identity(tmp_path / "a", (str(tmp_path / "allow"), third, third))
    assert [public_text(public) for public in identity.allowed] == [own, other, third]
    assert public_text(identity.public) == own
    assert zmq.curve_public(identity.secret) == identity.public
    assert repr(identity) == f"({own}, 3 allowed)"
    keyring = identity.keyring()
    assert keyring.is_per_node
    assert keyring.keys[0].server_public == identity.public
    assert [len(mark) for mark in keyring.marks] == [20] * 3
    assert set(keyring.allowed.values()) == set(keyring.marks)


def test_node_id_is_accepted_only_with_the_key_it_was_derived_from(tmp_path: Path) -> None:
    own, other = (make_key_file(tmp_path / name) for name in "ab")
    one, two = (read_identity(tmp_path / name, (own, other)) for name in "ab")
    keyring = one.keyring()
    own_id, other_id = new_id(one.prefix), new_id(two.prefix)
    assert len(own_id) == 16
    assert own_id != new_id(one.prefix)
    assert keyring.is_authorized(own_id, keyring.mark)
    assert not keyring.is_authorized(other_id, keyring.mark)
    assert not keyring.is_authorized(other_id, "")
    assert keyring.is_authorized(other_id, keyring.mark_of(other_id, "what others say"))
    assert keyring.mark_of(other_id, "") == prefix_of(two.public).hex() == two.keyring().mark
    shared = Keyring((keys_of(generate(), "shop"),))
    assert shared.is_authorized(NodeId(bytes(16)), "")
    assert shared.mark_of(other_id, "claimed") == "claimed"


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        ("chmod key", "read by other users"),
        ("chmod list", "written by other users"),
        ("a secret", "must contain exactly one key"),
        ("cut", "must contain exactly one key"),
        ("none", "can't be read"),
        ("no list", "can't be read"),
        ("not a key", "not a public key"),
        ("not among them", "public key of .* is missing"),
        ("too many", "it must have 1 to"),
    ],
)
def test_invalid_key_file_or_allow_list_is_refused(damage: str, message: str, tmp_path: Path) -> None:
    key, listed = tmp_path / "key", tmp_path / "allow"
    public = make_key_file(key)
    listed.write_text(public)
    allow = (str(listed),)
    match damage:
        case "chmod key":
            key.chmod(0o640)
        case "chmod list":
            listed.chmod(0o666)
        case "a secret":
            key.write_text(generate())
        case "cut":
            key.write_text(key.read_text()[:-5])
        case "none":
            key.unlink()
        case "no list":
            listed.unlink()
        case "not a key":
            listed.write_text(f"{public}\nweb-1 {public}\n")
        case "not among them":
            listed.write_text(make_key_file(tmp_path / "other"))
        case _:
            allow = tuple(public_text(zmq.curve_keypair()[0]) for _ in range(ALLOW_MAX_COUNT + 1))
    with pytest.raises(ConfigError, match=message) as caught:
        read_identity(key, allow)
    assert "zhero-node-" not in str(caught.value)


def test_settings_accept_key_file_instead_of_a_secret(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    public = make_key_file(tmp_path / "key")
    (tmp_path / "allow").write_text(public)
    (tmp_path / "zhero.toml").write_text('key_file = "key"\nallow = ["allow"]\nbind = "tcp://0.0.0.0:0"\n')
    found = resolve()
    assert found.identity is not None
    assert found.secret is None
    assert found.allow == (str(tmp_path / "allow"),)
    text = (tmp_path / "key").read_text().split()[-1]
    assert text not in f"{found!r} {found.explain()}"
    assert resolve(secret=generate()).identity is None
    with pytest.raises(ConfigError, match="keep one"):
        resolve(secret=generate(), key_file=tmp_path / "key", allow=public)
    (tmp_path / "zhero.toml").unlink()
    with pytest.raises(ConfigError, match="needs `allow`"):
        resolve(key_file=tmp_path / "key")
    with pytest.raises(ConfigError, match="needs `key_file`"):
        resolve(allow=public)
    monkeypatch.setenv("ZHERO_KEY_FILE", str(tmp_path / "key"))
    monkeypatch.setenv("ZHERO_ALLOW", f"{public},{tmp_path / 'allow'}")
    assert resolve().identity == found.identity


def test_journal_created_with_another_node_key_is_refused(tmp_path: Path) -> None:
    first = Journal(tmp_path, "shop", "process", 1, b"0123456789")
    assert first.node.startswith(b"0123456789")
    first.close()
    again = Journal(tmp_path, "shop", "process", 2, b"0123456789")
    assert again.node == first.node
    again.close()
    with pytest.raises(DataDirInvalid, match="another key"):
        Journal(tmp_path, "shop", "process", 3, b"9876543210")


def test_keygen_creates_a_node_key_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["keygen", "--node", str(tmp_path / "key")]) == 0
    public = capsys.readouterr().out.strip()
    assert read_identity(tmp_path / "key", (public,)).allowed
    assert main(["keygen", "--node", str(tmp_path / "key")]) != 0
