"""Named contexts, and how they combine with flags and the environment. Nothing connects."""

from __future__ import annotations

import codecs
import io
import json
import stat
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from node.cli import root
from node.cli.framework import context_file, failures
from node.cli.framework.global_options import GlobalOptions
from node.cli.framework.target import resolve
from quorumq.security_options import ConnectOptions

Capture = pytest.CaptureFixture[str]
SERVERS = "127.0.0.1:1,127.0.0.1:2"


@pytest.fixture
def path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Returns the context file, in which the current context `prod` has a stored token."""
    monkeypatch.delenv(context_file.FILE_VARIABLE)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"hunter2\r\n")))
    assert not root.run(["context", "set", "prod", "--server", SERVERS, "--store=token", "--use"])
    return tmp_path / "quorumq/contexts.json"


def test_the_suite_sees_no_contexts_of_its_user() -> None:
    assert not context_file.location().parent.is_dir()


def test_the_file_is_private_and_its_secrets_are_not_shown(capsys: Capture, path: Path) -> None:
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert list(path.parent.iterdir()) == [path]
    for form in ("table", "json"):
        assert not root.run(["context", "list", "-o", form])
        assert not root.run(["context", "current", "-o", form])
    shown = capsys.readouterr().out
    assert '"credentials": "token"' in shown
    assert "hunter2" not in shown


def test_set_keeps_other_settings_and_replaces_credentials(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(path.parent)
    assert not root.run(["--ca-file", "ca.pem", "context", "set", "prod", "--user", "alice"])
    saved = {"servers": SERVERS.split(","), "user": "alice"}
    ca_file = {"ca_file": str(path.parent / "ca.pem")}
    assert json.loads(path.read_text())["contexts"]["prod"] == saved | ca_file
    assert not root.run(["context", "set", "prod", "--unset", "ca-file"])
    assert json.loads(path.read_text())["contexts"]["prod"] == saved


def test_use_and_delete(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert root.run(["context", "set", "test"]) == failures.USAGE
    assert root.run(["context", "use", "test"]) == failures.NOT_FOUND
    assert not root.run(["context", "set", "test", "--server", "127.0.0.1:3"])
    assert resolve(GlobalOptions()).context == "prod"
    assert not root.run(["context", "use", "test"])
    assert resolve(GlobalOptions()).endpoints == ["127.0.0.1:3"]
    with monkeypatch.context() as patch:
        patch.setenv("QUORUMQ_CONTEXT", "prod")
        assert resolve(GlobalOptions()).context == "prod"
        assert resolve(GlobalOptions(context="test")).context == "test"
    assert not root.run(["context", "delete", "test"])
    assert root.run(["context", "current"]) == failures.NOT_FOUND


def test_flags_beat_the_environment_which_beats_the_context(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert resolve(GlobalOptions()).security.options == ConnectOptions(token="hunter2")
    monkeypatch.setenv("QUORUMQ_USER", "alice")
    monkeypatch.setenv("QUORUMQ_PASSWORD", "p")
    assert resolve(GlobalOptions()).security.options == ConnectOptions(user="alice", password="p")
    (file := path.with_name("token")).write_text("t")
    flags = GlobalOptions(security={"token_file": str(file)})
    assert resolve(flags).security.options == ConnectOptions(token_file=str(file))


def test_credentials_go_only_to_the_servers_of_their_context(
    path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Capture
) -> None:
    assert resolve(GlobalOptions(servers="127.0.0.1:2")).security.options.token == "hunter2"
    assert not resolve(GlobalOptions(servers=f"{SERVERS},127.0.0.1:3")).security.options.given()
    assert not capsys.readouterr().err
    monkeypatch.setenv("QUORUMQ_SERVERS", "127.0.0.1:3")
    monkeypatch.setenv("QUORUMQ_CONTEXT", "prod")
    assert not resolve(GlobalOptions()).security.options.given()
    assert "prod is ignored, because QUORUMQ_SERVERS" in capsys.readouterr().err


def test_the_context_flag_overrides_the_environment(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("QUORUMQ_SERVERS", "127.0.0.1:3")
    monkeypatch.setenv("QUORUMQ_TOKEN", "root token")
    target = resolve(GlobalOptions(context="prod"))
    assert (",".join(target.endpoints), target.security.options.token) == (SERVERS, "hunter2")


def test_a_file_from_a_windows_editor_behind_a_link(path: Path) -> None:
    edited = path.with_name("edited")
    edited.write_bytes(codecs.BOM_UTF8 + path.read_bytes().replace(b"\n", b"\r\n"))
    path.unlink()
    path.symlink_to(edited)
    assert resolve(GlobalOptions()).context == "prod"
    assert not root.run(["context", "use", "--none"])
    assert json.loads(edited.read_text())["current"] is None


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ('{"contexts": {"a": {"token": "hunter2"', "line 1"),
        ("[]", "expected an object"),
        ('{"contexts": {"a": {"token": "hunter2"}}}', "context 'a': expected"),
        ('{"contexts": {"a": {"servers": "h:1", "tokn": "hunter2"}}}', "unknown field 'tokn'"),
        ('{"contexts": {"a": {"servers": "h:1", "tls": "no"}}}', "tls must be bool"),
    ],
)
def test_a_damaged_file_is_reported_and_kept(
    path: Path, capsys: Capture, text: str, cause: str
) -> None:
    path.write_text(text)
    assert root.run(["context", "use", "--none"]) == failures.USAGE
    error = capsys.readouterr().err
    assert str(path) in error
    assert cause in error
    assert "hunter2" not in error
    assert path.read_text() == text


def test_concurrent_edits_are_all_kept(path: Path) -> None:
    def copy(number: int) -> None:
        with context_file.editing() as contexts:
            contexts.by_name[f"copy-{number}"] = contexts.named("prod")

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(copy, range(12)))
    assert len(context_file.load().by_name) == 13


@pytest.mark.parametrize(
    ("arguments", "cause"),
    [
        ("acl grant a produce", "exactly one of"),
        ("acl grant a produce --topic t --cluster", "exactly one of"),
        ("acl grant a consume --topic t --subscription=", "must not be empty"),
        ("acl grant a consume --cluster --subscription s", "--subscription needs"),
        ("quota set --principal a", "at least one limit"),
        ("quota set --principal a --produce-rate 10M", "10M"),
        ("quota remove", "either --principal or --namespace"),
        ("user create a --password hunter2", "No such option"),
        ("user password a", "the new password on standard input is empty"),
        ("whoami --user a", "--user (QUORUMQ_USER) needs QUORUMQ_PASSWORD or --password-file"),
        ("whoami --context=", "the name is empty"),
    ],
)
def test_usage_errors(path: Path, capsys: Capture, arguments: str, cause: str) -> None:
    assert root.run(arguments.split()) == failures.USAGE
    error = capsys.readouterr().err
    assert cause in error
    assert "hunter2" not in error
