"""TLS and credential options: precedence, validation, files and secrecy. Nothing connects."""

from __future__ import annotations

import os
from base64 import b64encode
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives import serialization
from grpc import StatusCode

from node.base.tls.authority import CertificateAuthority
from quorumq.channel import CallFailed
from quorumq.channel_security import ChannelSecurity
from quorumq.client import security_for
from quorumq.errors import FeatureNotEnabled, QuorumqError, from_status
from quorumq.security_options import ConnectOptions
from quorumq.testing import MemoryBroker

Options = dict[str, Any]
LOGIN: Options = {"user": "u", "password": "p"}
CERTIFICATE: Options = {"cert_file": "c", "key_file": "k"}


def header(security: ChannelSecurity) -> str:
    return dict(security.present(None, "node:1").metadata)["authorization"]


def rejection(security: ChannelSecurity) -> QuorumqError:
    failure = CallFailed(
        StatusCode.UNAUTHENTICATED, "revoked", [("quorumq-reason", "UNAUTHENTICATED")]
    )
    failure = security.explain(failure, security.present(None, "node:1"), was_accepted=False)
    return from_status(failure.code, failure.details, failure.trailers)


@pytest.mark.parametrize(
    ("upper", "lower", "inherited"),
    [
        ({"token": "t"}, {"ca_file": "ca", "token_file": "f"}, {"ca_file": "ca"}),
        ({"token_file": "f"}, LOGIN, {}),
        (LOGIN, {"token": "t"}, {}),
        ({"user": "u"}, {"password": "p"}, {"password": "p"}),
        ({"user": "u"}, LOGIN, {"password": "p"}),
        ({"user": "other"}, LOGIN, {}),
        ({"password_file": "f"}, LOGIN, {"user": "u"}),
        (CERTIFICATE, {"token": "t", "ca_file": "ca"}, {"ca_file": "ca"}),
        ({"cert_file": "other"}, CERTIFICATE, {}),
        ({"cert_file": "c"}, {"key_file": "k"}, {"key_file": "k"}),
        ({"tls": False}, {"ca_file": "ca", "token": "t", **CERTIFICATE}, {"token": "t"}),
        ({"ca_file": "ca"}, {"tls": False}, {}),
    ],
)
def test_precedence(upper: Options, lower: Options, inherited: Options) -> None:
    assert ConnectOptions(**upper).over(ConnectOptions(**lower)).given() == upper | inherited


def test_the_environment() -> None:
    variables = {"QUORUMQ_TLS": "True", "QUORUMQ_TOKEN": "", "QUORUMQ_CLIENT_KEY_FILE": "k"}
    assert ConnectOptions.from_environment(variables).given() == {"tls": True, "key_file": "k"}
    with pytest.raises(ValueError, match="QUORUMQ_TLS must be true or false"):
        ConnectOptions.from_environment({"QUORUMQ_TLS": "maybe"})


async def async_token() -> str:
    return "hunter2"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"token": "hunter2", "token_file": "f"}, "either token .* or token_file"),
        ({"token": "hunter2", **LOGIN}, "either token .* or user"),
        ({"user": "u"}, "user .* needs password"),
        ({"password": "hunter2"}, "password .* needs user"),
        ({"user": "a:b", "password": "hunter2"}, "colon"),
        ({"cert_file": "c"}, "needs key_file"),
        ({"tls": False, "ca_file": "ca"}, "ca_file .* needs TLS"),
        ({"tls": "false"}, "tls must be bool"),
        ({"token": ""}, "token is empty"),
        ({"token": b"hunter2"}, "token must be str or a function"),
        ({"token": async_token}, "not an async function"),
        ({"token": "hunter2\nx: y"}, "is not a token"),
        ({"token": "hunter2" * 3000}, "is not a token"),
        ({"token": lambda: None}, "token function is not a token"),
        ({"token": lambda: int("hunter2")}, "token function raised ValueError"),
        ({"token_file": "absent"}, "cannot read token_file .*absent: No such file"),
        ({"ca_file": __file__}, "does not hold certificates"),
    ],
)
def test_bad_options_are_named_without_their_secrets(options: Options, message: str) -> None:
    with pytest.raises((ValueError, TypeError), match=message) as caught:
        ChannelSecurity(ConnectOptions(**options))
    assert "hunter2" not in str(caught.value)


def test_reprs_hide_secrets() -> None:
    security = ChannelSecurity(ConnectOptions(token="hunter2"))
    shown = [security.options, security.present(None, ""), ConnectOptions(password="hunter2")]
    assert "hunter2" not in repr(shown)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("text", ["pä ss", " pä ss \r\n", "\n\tpä ss\u00a0\n\n"])
def test_a_password_file_loses_its_mark_and_surrounding_white_space(
    tmp_path: Path, text: str, encoding: str
) -> None:
    (path := tmp_path / "password").write_bytes(text.encode(encoding))
    security = ChannelSecurity(ConnectOptions(user="u", password_file=path))
    assert header(security) == "Basic " + b64encode("u:pä ss".encode()).decode()


@pytest.mark.parametrize(("text", "problem"), [(" \n", "is empty"), ("hunter2\nb", "one line")])
def test_a_password_file_has_one_line(tmp_path: Path, text: str, problem: str) -> None:
    (path := tmp_path / "password").write_text(text)
    with pytest.raises(ValueError, match=problem) as caught:
        ChannelSecurity(ConnectOptions(user="u", password_file=path))
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize("data", [b"\xff\xfea\0", b"a\0b\0", b"caf\xe9"])
def test_a_secret_file_in_another_encoding_is_refused(tmp_path: Path, data: bytes) -> None:
    (path := tmp_path / "password").write_bytes(data)
    with pytest.raises(ValueError, match="password is not UTF-8 text; save it as UTF-8") as caught:
        ChannelSecurity(ConnectOptions(user="u", password_file=path))
    assert not isinstance(caught.value.__context__, UnicodeError)


def test_a_client_waits_ten_minutes_for_its_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (path := tmp_path / "token").write_text("old")
    security, now = ChannelSecurity(ConnectOptions(token_file=path)), 0.0
    monkeypatch.setattr("quorumq.credential_wait.monotonic", lambda: now)
    assert not rejection(security).retriable  # the first connection
    for _ in range(2):
        security.accepted()
        for _ in range(120):
            assert rejection(security).retry_after_ms == 1000
            now += 4
            with pytest.raises(CallFailed, match="revoked"):
                header(security)
            now += 1
        assert not rejection(security).retriable


def test_a_pipe_is_read_once() -> None:
    reader, writer = os.pipe()
    os.write(writer, b"piped\n")
    os.close(writer)
    security = ChannelSecurity(ConnectOptions(token_file=f"/dev/fd/{reader}"))
    os.close(reader)
    assert "Reloading" not in rejection(security).message
    assert header(security) == "Bearer piped"


def test_a_token_file_that_disappears_keeps_its_last_value(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (path := tmp_path / "token").write_text("first\n")
    security = ChannelSecurity(ConnectOptions(token_file="token"))
    monkeypatch.chdir("/")
    path.unlink()
    error = rejection(security)
    assert not error.retriable
    assert f"cannot read token_file {path}" in error.message
    assert header(security) == "Bearer first"
    path.write_text("second\n")
    rejection(security)
    assert header(security) == "Bearer second"


def test_unusable_keys_are_named(tmp_path: Path) -> None:
    authority = CertificateAuthority.create()
    pair, other = authority.issue_client("u"), authority.issue_client("u")
    (certificate := tmp_path / "cert").write_bytes(pair.certificate_pem)
    encrypted = pair.key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.BestAvailableEncryption(b"passphrase"),
    )
    for content, message in (other.key_pem, "not the PEM private key"), (encrypted, "is encrypted"):
        (key := tmp_path / "key").write_bytes(content)
        with pytest.raises(ValueError, match=message):
            ChannelSecurity(
                ConnectOptions(ca_file=certificate, cert_file=certificate, key_file=key)
            )


def test_credentials_leave_the_machine_in_plaintext_only_on_request() -> None:
    local, remote = ["localhost:1", "[::1]:1"], ["localhost:1", "node.invalid:1"]
    with pytest.raises(ValueError, match=r"refusing to send credentials to node\.invalid:1"):
        security_for(remote, ConnectOptions(token="t"))
    assert security_for(local, ConnectOptions(token="t")).material() is None
    assert security_for(remote, ConnectOptions(token="t", tls=False)).material() is None
    assert security_for(remote, ConnectOptions()).material() is None


async def test_the_memory_broker_ignores_the_environment_and_has_no_users(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("QUORUMQ_TOKEN_FILE", "absent")
    async with MemoryBroker() as broker, await broker.connect() as client:
        with pytest.raises(FeatureNotEnabled, match="MemoryBroker has no users"):
            await client.security.whoami()
        with pytest.raises(ValueError, match="an action is one of produce"):
            await client.security.grant("u", "write", topic="t")  # type: ignore[arg-type]
