"""Defines what a login provider is asked, and what it answers."""

from __future__ import annotations

import os
import ssl
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Protocol, runtime_checkable

from node.api.auth.credentials import Password
from node.api.auth.permissions import AuthMethod, Principal
from quorumq.secret_files import read_secret

GROUPS_MAX = 200
NAME_LENGTH_MAX = 250  # With its prefix, a group still fits into an ACL entry.

# These begin the `proof` of a principal that a `Directory` returns.
PASSWORD_STAMP = "password "  # The rest changes only with the password.
ENTRY_STAMP = "entry "  # The rest changes with the password, and with anything else in the entry.

# Receives a description of each step of a login. It never contains a password.
Trace = Callable[[str], None]


class LoginDenied(Exception):
    """The provider has answered, and the login is not valid."""


class PasswordWithheld(LoginDenied):
    """An earlier answer shows that the password is not valid, so it has not been sent."""


class ProviderFailed(Exception):
    """The provider has given no usable answer, so the password may well be right."""


class Provider(Protocol):
    method: AuthMethod
    title: str  # names the provider in a sentence

    async def log_in(self, credentials: Password, trace: Trace) -> Principal:
        """Raises LoginDenied or ProviderFailed, within the provider's timeout."""

    async def probe(self) -> None:
        """Raises ProviderFailed unless the provider answers. It uses no client's password."""


@runtime_checkable
class Directory(Protocol):
    """A provider that can be asked about an account without its password.

    It may be asked about the principals to which it has given a *stamp* as their `proof`. As long
    as the stamp stays the same, so does the password.
    """

    async def look_up(self, name: str) -> Principal:
        """Raises LoginDenied if the account is gone or disabled, or ProviderFailed."""


def principal_of(method: AuthMethod, name: str, groups: Iterable[str]) -> Principal:
    """Prefixes the names with the provider, so that they equal no others. Raises LoginDenied."""
    distinct = sorted(set(groups))
    # Omitting a group instead would also lift its deny entries.
    if len(distinct) > GROUPS_MAX:
        raise LoginDenied(f"the account has more than {GROUPS_MAX} groups")
    if not is_valid_name(name):
        raise LoginDenied(f"the account's name is not 1 to {NAME_LENGTH_MAX} printable characters")
    # No ACL entry can name an invalid group. `group:http://...` is left to JWTs.
    usable = (one for one in distinct if is_valid_name(one) and not one.startswith("//"))
    return Principal(f"{method}:{name}", method, tuple(f"group:{method}:{one}" for one in usable))


def is_valid_name(name: str) -> bool:
    return 1 <= len(name) <= NAME_LENGTH_MAX and name.isprintable()


def current_secret(setting: str, path: Path) -> str:
    """Reads the file that a setting names, which may be replaced at any time."""
    try:
        return read_secret(setting, path)
    except ValueError as error:
        raise ProviderFailed(str(error)) from None


def tls_context(ca_file: Path | None) -> ssl.SSLContext:
    """Returns a context that verifies a provider's certificate and host name."""
    context = ssl.create_default_context(cafile=ca_file)
    # Python sets this flag. It rejects certificates that other clients accept, such as the one
    # that a Samba domain controller creates for itself.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def cause_of(error: BaseException) -> str:
    """Describes a failure without the exception's own text, which may quote a password."""
    if isinstance(error, TimeoutError):
        return "no answer in time"
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"the certificate is not trusted: {error.verify_message}"
    if isinstance(error, ssl.SSLError):
        return f"TLS failed: {error.reason}"
    if isinstance(error, OSError) and error.errno:
        return os.strerror(error.errno) if error.errno > 0 else "the host name is unknown"
    if isinstance(error, OSError):
        return "the connection failed"
    return "the data is malformed"
