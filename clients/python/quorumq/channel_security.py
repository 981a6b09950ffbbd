"""Supplies the channels of one client with current certificates and credentials."""

from __future__ import annotations

import os
import re
from base64 import b64encode
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial

from grpc import StatusCode

from quorumq.channel import CallFailed
from quorumq.credential_wait import RETRY_AFTER_MS, CredentialWait
from quorumq.errors import reported_error
from quorumq.http_proxy import is_loopback
from quorumq.reloading import Reloading
from quorumq.secret_files import read_secret
from quorumq.security_options import ConnectOptions, label
from quorumq.tls_files import ClientTls, TlsLoader

FILE_MAX_AGE_S = 1.0
# A function may return another token on every call, so a change alone does not justify a retry.
RENEWALS_MAX = 2
TOKEN_BYTES_MAX = 15_000  # Nodes limit the whole header to 16,000 bytes.
PASSWORD_BYTES_MAX = 1024

_TOKEN = re.compile(r"[!-~]+")
_RETRIABLE = ("quorumq-retriable", "true")


@dataclass(frozen=True, slots=True)
class Presented:
    """Records the credentials with which one call was made."""

    metadata: tuple[tuple[str, str], ...] = field(repr=False)
    material: ClientTls | None
    renewals: int
    endpoint: str


class ChannelSecurity:
    """Raises ValueError for options or files that cannot be used. The default is plaintext without
    credentials."""

    def __init__(self, options: ConnectOptions | None = None) -> None:
        options = (options or ConnectOptions()).with_absolute_paths()
        options.check()
        self.options = options = _with_pipes_read(options)
        self._renewals = 0  # since a node last accepted the credentials
        self._wait = CredentialWait(_source(options))
        self._material: Reloading[ClientTls] | None = None
        self._header: Reloading[str] | None = None
        if options.uses_tls:
            load = TlsLoader(options).load
            self._material = Reloading("certificates", load, max_age_s=FILE_MAX_AGE_S)
        if options.token or options.token_file or options.user:
            max_age_s = 0.0 if callable(options.token) else FILE_MAX_AGE_S
            self._header = Reloading("credentials", partial(_header, options), max_age_s=max_age_s)

    def material(self) -> ClientTls | None:
        """Returns what a new connection should use, or None for plaintext."""
        return None if self._material is None else self._material.get()

    def server_name(self, endpoint: str) -> str:
        """Returns the name that the certificate of `endpoint` must carry."""
        return self.options.server_name or endpoint.rpartition(":")[0].strip("[]")

    def exposure(self, endpoint: str) -> str:
        """Returns why credentials must not be sent to `endpoint`, or nothing if they may."""
        is_protected = self._material is not None or self.options.tls is False
        if self._header is None or is_protected or is_loopback(endpoint):
            return ""
        return (
            f"refusing to send credentials to {endpoint} without TLS. Set {label('ca_file')}, or"
            f" {label('tls')} to true for the system's CAs. To allow plaintext, set"
            f" {label('tls')} to false"
        )

    def present(self, material: ClientTls | None, endpoint: str) -> Presented:
        """Returns the credentials for a call on a connection that was made with `material`.
        Raises CallFailed if the endpoint has just rejected them."""
        metadata = () if self._header is None else (("authorization", self._header.get()),)
        self._wait.withhold(endpoint, metadata, is_renewal_spent=self._renewals >= RENEWALS_MAX)
        return Presented(metadata, material, self._renewals, endpoint)

    def accepted(self) -> None:
        """Notes that a call has received a response."""
        self._renewals = 0
        self._wait.accepted()

    def has_new_certificate(self, material: ClientTls | None) -> bool:
        """Returns whether a new connection would present another client certificate."""
        if self._material is None or material is None:
            return False
        return self._material.reload().certificate != material.certificate

    def explain(self, failure: CallFailed, sent: Presented, *, was_accepted: bool) -> CallFailed:
        """Adds the remedy to UNAUTHENTICATED. A node's rejection becomes retriable if the
        credentials have changed since the call began, or with a delay if they still may."""
        if failure.code is not StatusCode.UNAUTHENTICATED:
            return failure
        rejection = reported_error(failure.details, failure.trailers)
        if rejection is None:
            return CallFailed(failure.code, f"{failure.details}. {self._remedy()}")
        renewals = 0 if was_accepted else sent.renewals
        is_renewed = self._has_changed(sent) and renewals < RENEWALS_MAX
        message = f"{rejection.message.rstrip('.')}. {self._remedy()}"
        if is_renewed:
            self._renewals = max(self._renewals, renewals + 1)
            return _rejection(message, _RETRIABLE)
        waiting = _rejection(message, _RETRIABLE, ("quorumq-retry-after-ms", str(RETRY_AFTER_MS)))
        is_waiting = self._wait.rejected(sent.endpoint, sent.metadata, waiting)
        return waiting if is_waiting else _rejection(message)

    def _has_changed(self, sent: Presented) -> bool:
        if self._header is None:
            return self.has_new_certificate(sent.material)
        return sent.metadata != (("authorization", self._header.reload()),)

    def _remedy(self) -> str:
        options = self.options
        for source in (self._header, self._material):
            if source is not None and source.problem:
                return f"Reloading the credentials failed: {source.problem}"
        if options.user:
            return f"Check the password of user {options.user}, and that the user is enabled"
        if options.token_file:
            return f"Put a valid token into {options.token_file}"
        if options.token:
            return f"Set {label('token')} to a valid token"
        if options.cert_file:
            return f"Check the certificate {options.cert_file} and the user that it names"
        return f"Set {label('token_file')}, {label('user')} or {label('cert_file')}"


def _rejection(message: str, *trailers: tuple[str, str]) -> CallFailed:
    fixed = ("quorumq-reason", "UNAUTHENTICATED"), ("quorumq-outcome", "known")
    return CallFailed(StatusCode.UNAUTHENTICATED, message, (*fixed, *trailers))


def _source(options: ConnectOptions) -> str:
    """Names what the client rereads, or nothing if its credentials are fixed."""
    if callable(options.token):
        return "the token function"
    if options.token or options.password:
        return ""
    return os.fspath(options.token_file or options.password_file or options.cert_file or "")


def _with_pipes_read(options: ConnectOptions) -> ConnectOptions:
    """Reads a secret that comes through a pipe, as with `<(command)`, which works only once."""
    if options.token_file and not os.path.isfile(options.token_file):
        token = read_secret("token_file", options.token_file)
        return replace(options, token=token, token_file=None)
    if options.password_file and not os.path.isfile(options.password_file):
        password = read_secret("password_file", options.password_file)
        return replace(options, password=password, password_file=None)
    return options


def _header(options: ConnectOptions) -> str:
    if options.user is not None:
        password = options.password or read_secret("password_file", options.password_file or "")
        encoded = password.encode(errors="surrogateescape")
        if len(encoded) > PASSWORD_BYTES_MAX:
            raise ValueError(f"the password is longer than {PASSWORD_BYTES_MAX} bytes")
        return "Basic " + b64encode(options.user.encode() + b":" + encoded).decode()
    token: object
    if options.token_file is not None:
        source = f"token_file {options.token_file}"
        token = read_secret("token_file", options.token_file)
    elif callable(options.token):
        source, token = "the result of the token function", _called(options.token)
    else:
        source, token = label("token"), options.token
    token = token.strip() if isinstance(token, str) else ""
    if len(token) > TOKEN_BYTES_MAX or not _TOKEN.fullmatch(token):
        raise ValueError(
            f"{source} is not a token: expected 1 to {TOKEN_BYTES_MAX} printable ASCII characters"
            " without spaces"
        )
    return f"Bearer {token}"


def _called(function: Callable[[], str]) -> object:
    try:
        return function()
    except Exception as error:
        # The message is omitted because it may quote a secret.
        raise ValueError(f"the token function raised {type(error).__name__}") from error
