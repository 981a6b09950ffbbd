"""Combines and validates the TLS and credential options of a client."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields, replace
from typing import Any

from quorumq.arguments import check_plain_function, wrong_type

FilePath = str | os.PathLike[str]
Token = str | Callable[[], str]

VARIABLES = {
    "tls": "QUORUMQ_TLS",
    "ca_file": "QUORUMQ_CA_FILE",
    "cert_file": "QUORUMQ_CLIENT_CERT_FILE",
    "key_file": "QUORUMQ_CLIENT_KEY_FILE",
    "server_name": "QUORUMQ_SERVER_NAME",
    "token": "QUORUMQ_TOKEN",
    "token_file": "QUORUMQ_TOKEN_FILE",
    "user": "QUORUMQ_USER",
    "password": "QUORUMQ_PASSWORD",
    "password_file": "QUORUMQ_PASSWORD_FILE",
}
_TLS = ("ca_file", "cert_file", "key_file", "server_name")
_CERTIFICATE = ("cert_file", "key_file")
_TOKEN = ("token", "token_file")
_PASSWORD = ("password", "password_file")
_LOGIN = ("user", *_PASSWORD)
_BOOLEANS = {
    **dict.fromkeys(("1", "true", "yes", "on"), True),
    **dict.fromkeys(("0", "false", "no", "off"), False),
}


@dataclass(frozen=True, slots=True)
class ConnectOptions:
    """Holds the options of `connect` that one source gives. None means that it gives no value."""

    tls: bool | None = None
    ca_file: FilePath | None = None
    cert_file: FilePath | None = None
    key_file: FilePath | None = None
    server_name: str | None = None
    token: Token | None = field(default=None, repr=False)
    token_file: FilePath | None = None
    user: str | None = None
    password: str | None = field(default=None, repr=False)
    password_file: FilePath | None = None

    def __post_init__(self) -> None:
        for name, value in self.given().items():
            if name == "tls":
                if not isinstance(value, bool):
                    raise wrong_type(name, "bool", value)
            elif name.endswith("_file"):
                if not isinstance(value, str | os.PathLike):
                    raise wrong_type(name, "a path", value)
            elif name == "token" and callable(value):
                check_plain_function(name, value)
            elif not isinstance(value, str):
                raise wrong_type(name, "str or a function" if name == "token" else "str", value)
            if value == "":
                raise ValueError(f"{name} is empty")

    @classmethod
    def from_environment(cls, environment: Mapping[str, str] = os.environ) -> ConnectOptions:
        """Reads the QUORUMQ_* variables. An empty variable counts as unset."""
        values: dict[str, Any] = {
            name: value
            for name, variable in VARIABLES.items()
            if (value := environment.get(variable))
        }
        if "tls" in values:
            values["tls"] = _BOOLEANS.get(values["tls"].strip().lower())
            if values["tls"] is None:
                raise ValueError(f"{VARIABLES['tls']} must be true or false")
        return cls(**values)

    def given(self) -> dict[str, Any]:
        """Returns the options that have a value, as keyword arguments for `connect`."""
        values = {option.name: getattr(self, option.name) for option in fields(self)}
        return {name: value for name, value in values.items() if value is not None}

    @property
    def uses_tls(self) -> bool:
        return bool(self.tls or self._among(_TLS))

    def over(self, fallback: ConnectOptions) -> ConnectOptions:
        """Fills in options from a source of lower precedence, except those that would contradict
        these options or change the identity that they select."""
        ignored: list[str] = []
        if self.tls is False:
            ignored += _TLS
        if self.uses_tls:
            ignored.append("tls")
        if self._among(_TOKEN):
            ignored += _TOKEN + _LOGIN
        if self._among(_LOGIN):
            ignored += _TOKEN
        if self._among(_PASSWORD) or (self.user and fallback.user not in (None, self.user)):
            ignored += _PASSWORD
        if self.cert_file is not None:
            # Nodes prefer a token or a password to a certificate.
            ignored += _CERTIFICATE if self._among(_LOGIN) else _CERTIFICATE + _TOKEN + _LOGIN
            if fallback.cert_file is None:
                ignored.remove("key_file")
        kept = {name: value for name, value in fallback.given().items() if name not in ignored}
        return ConnectOptions(**(kept | self.given()))

    def with_absolute_paths(self) -> ConnectOptions:
        """Returns options whose files can still be reread after a change of directory."""
        paths: dict[str, Any] = {
            name: os.path.abspath(os.path.expanduser(value))
            for name, value in self.given().items()
            if name.endswith("_file")
        }
        return replace(self, **paths)

    def check_conflicts(self) -> None:
        """Raises ValueError for options that exclude each other."""
        token, login = self._among(_TOKEN), self._among(_LOGIN)
        for names in (token, self._among(_PASSWORD), token[:1] + login[:1]):
            if len(names) > 1:
                raise ValueError(f"give either {label(names[0])} or {label(names[1])}, not both")
        if self.tls is False and (names := self._among(_TLS)):
            raise ValueError(f"{label(names[0])} needs TLS, but {label('tls')} turns it off")

    def check(self) -> None:
        """Raises ValueError unless the options are consistent and complete."""
        self.check_conflicts()
        needs = {
            "cert_file": ("key_file",),
            "key_file": ("cert_file",),
            "user": _PASSWORD,
            "password": ("user",),
            "password_file": ("user",),
        }
        for name in self._among(tuple(needs)):
            if not self._among(needs[name]):
                raise ValueError(f"{label(name)} needs {' or '.join(map(label, needs[name]))}")
        if self.user is not None and ":" in self.user:
            raise ValueError(f"{label('user')} must not contain a colon")

    def _among(self, names: tuple[str, ...]) -> list[str]:
        return [name for name in names if getattr(self, name) is not None]


def label(name: str) -> str:
    """Names an option in an error, which cannot know where the value came from."""
    return f"{name} ({VARIABLES[name]})"
