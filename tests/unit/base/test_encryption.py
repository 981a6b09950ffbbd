"""The operator's keys, their sources, and the sealer."""

import asyncio
import os
from pathlib import Path

import pytest
from click.testing import CliRunner

from node.base.background.timing import poll_until
from node.base.encryption import sealer
from node.base.encryption.key_file import rotate_key_file
from node.base.encryption.key_source import KeySource
from node.base.encryption.keys import Key, Keyring
from node.base.encryption.sealer import OVERHEAD_BYTES, BrokenSeal, Sealer
from node.base.rpc.call import Deadline
from node.base.startup import KeyCommandFailed, WrongKey
from node.cli.framework.failures import CommandFailed
from node.cli.security.keys import command

ONE, OTHER = Key(bytes(range(32))), Key(bytes(32))


@pytest.mark.parametrize("size", [0, 1, 5_000, 40_000])
def test_a_value_opens_only_unchanged_with_its_key_and_context(size):
    value = os.urandom(size)
    sealed = Sealer(ONE).seal(value, b"here")
    assert len(sealed) == size + OVERHEAD_BYTES
    opener = Sealer(ONE)
    assert opener.open(sealed, b"here") == value
    places = [*range(30), *range(len(sealed) - 20, len(sealed))]
    flipped = [sealed[:at] + bytes([sealed[at] ^ 1]) + sealed[at + 1 :] for at in places]
    for damaged in (*flipped, *(sealed[:at] for at in places)):
        with pytest.raises(BrokenSeal):
            opener.open(damaged, b"here")
    for key, context in ((ONE, b"there"), (OTHER, b"here")):
        with pytest.raises(BrokenSeal):
            Sealer(key).open(sealed, context)


def test_nonces_do_not_repeat_across_restarts_or_subkeys(monkeypatch):
    monkeypatch.setattr(sealer, "SUBKEY_BYTES_MAX", 10_000)
    runs = [Sealer(ONE), Sealer(ONE)]
    sealed = [run.seal(bytes(1_000), b"") for run in runs for _ in range(100)]
    assert len({one[:24] for one in sealed}) == 200
    assert len({one[:20] for one in sealed}) >= 20
    assert {Sealer(ONE).open(one, b"") for one in sealed} == {bytes(1_000)}


def test_a_wrong_key_is_told_from_a_damaged_one():
    data_key = Key.generate()
    wrapped = Keyring((ONE,)).wrap(data_key)
    assert Keyring((OTHER, ONE)).unwrap(wrapped, "it") == data_key
    with pytest.raises(WrongKey, match=f"it is encrypted with key {ONE.id}.* only {OTHER.id}"):
        Keyring((OTHER,)).unwrap(wrapped, "it")
    for damaged in (wrapped[:-1], wrapped[:-16] + "0" * 16):
        with pytest.raises(ValueError, match="damaged"):
            Keyring((ONE,)).unwrap(damaged, "it")


def test_a_file_and_a_command_give_the_same_keys(tmp_path):
    (file := tmp_path / "keys").write_text(f"# new\r\n {ONE.text}\r\n\r\n{OTHER.secret.hex()}")
    assert KeySource(file).read().keys == (ONE, OTHER)
    assert KeySource(command=f"cat {file} | cat").read().keys == (ONE, OTHER)
    assert repr(ONE.secret) not in repr(KeySource(file).read())


@pytest.mark.parametrize("encoding", ["utf-8-sig", "latin-1"])
def test_a_key_file_from_windows_is_read_and_rotated(tmp_path, encoding):
    (file := tmp_path / "keys").write_text(f"# clé\r\n{ONE.text}\r\n", encoding)
    assert KeySource(file).read().keys == (ONE,)
    new = rotate_key_file(file)
    assert KeySource(file).read().keys == (new, ONE)


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be"])
def test_a_key_file_in_utf_16_is_to_be_converted_and_not_replaced(tmp_path, encoding):
    (file := tmp_path / "keys").write_text(f"{ONE.text}\r\n", encoding)
    for use in (KeySource(file).read, lambda: rotate_key_file(file)):
        with pytest.raises(WrongKey, match=r"keys .* not UTF-8 .*iconv") as raised:
            use()
        assert "key generate" not in str(raised.value)
    assert file.read_text(encoding) == f"{ONE.text}\n"


@pytest.mark.parametrize(
    ("content", "said"), [(None, "cannot read"), ("# none", "no key"), (ONE.text[1:], "line 1")]
)
def test_a_bad_key_file_is_described_but_not_quoted(tmp_path, content, said):
    if content is not None:
        (tmp_path / "keys").write_text(content)
    with pytest.raises(WrongKey, match=said) as raised:
        KeySource(tmp_path / "keys").read()
    assert ONE.text[1:] not in str(raised.value)


@pytest.mark.parametrize(
    ("line", "said"),
    [
        (f"echo {ONE.text}; echo denied >&2; exit 3", "status 3: denied"),
        ("true", "no key"),
        ("echo password", "line 1"),
    ],
)
def test_a_failing_command(line, said):
    with pytest.raises(KeyCommandFailed, match=said):
        KeySource(command=line).read()


async def test_a_hanging_command_ends_at_the_timeout_or_with_its_caller(tmp_path):
    with pytest.raises(KeyCommandFailed, match="did not finish"):
        KeySource(command="sleep 60", timeout_s=0.02).read()
    (pid := tmp_path / "pid").touch()
    fetching = asyncio.ensure_future(KeySource(command=f"echo $$ > {pid}; sleep 60").fetch())
    assert await poll_until(pid.read_text, 0.005, Deadline(10))
    fetching.cancel()
    process = Path("/proc", pid.read_text().strip())
    assert await poll_until(lambda: not process.exists(), 0.005, Deadline(10))


def test_the_commands_create_and_rotate_a_file_and_lose_no_key(tmp_path):
    def run(*arguments):
        return CliRunner().invoke(command, list(map(str, arguments)), catch_exceptions=False).output

    Key.parse(run("generate").strip())
    run("generate", file := tmp_path / "keys")
    (first,) = KeySource(file).read().keys
    assert file.stat().st_mode & 0o777 == 0o600
    with pytest.raises(CommandFailed, match="exists"):
        run("generate", file)
    file.chmod(0o640)
    run("rotate", file)
    second, kept = KeySource(file).read().keys
    assert (kept, file.stat().st_mode & 0o777) == (first, 0o640)
    assert run("list", file).split() == [second.id, first.id]
