"""Reads the address, the TLS options and the login of a mirror's source."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from urllib.parse import unquote

import click

from node.cli.framework.failures import CommandFailed
from node.cli.framework.secret_input import ask_secret
from node.cli.framework.session import options
from quorumq.secret_files import read_secret, read_text

_VARIABLES = {"password": "QUORUMQ_SOURCE_PASSWORD", "token": "QUORUMQ_SOURCE_TOKEN"}
# Maps each URL scheme that implies TLS, such as `amqps` or `stomp+ssl`, to its plain form.
_TLS_SCHEMES = {
    **{f"{scheme}s": scheme for scheme in ("quorumq", "kafka", "amqp", "redis", "stomp")},
    **{
        f"{scheme}+{suffix}": scheme
        for scheme in ("quorumq", "kafka", "amqp", "redis", "openwire", "stomp", "sqs")
        for suffix in ("ssl", "tls")
    },
}
_SECRET_PARAMETER = re.compile(r"[?&;][\w.-]*(pass|secret|token)[\w.-]*=", re.IGNORECASE)
_FLAGS = {
    "ca_pem": "--source-ca-file",
    "certificate_pem": "--source-cert-file",
    "key_pem": "--source-key-file",
    "tls to true": "--source-tls",
    "allow_plaintext": "--allow-plaintext",
}
_FIELD = re.compile(rf"\b(?:config\.|secrets\.)?({'|'.join(_FLAGS)})\b")


def _file_option(name: str, text: str) -> Callable[[Any], Any]:
    path = click.Path(readable=False, allow_dash=True)
    # The parameter keeps the prefix, or it would also set the global option for the destination.
    return click.option(f"--source-{name}-file", type=path, metavar="FILE", help=text)


secret_options = options(
    _file_option(
        "password",
        "File with the password at the source, or - for a prompt or standard input."
        f" Default: {_VARIABLES['password']}.",
    ),
    _file_option("token", f"The same for a token. Default: {_VARIABLES['token']}."),
    _file_option("key", "Private key of the client certificate for the source."),
)
source_options = options(
    click.option("--source-user", metavar="NAME", default="", help="User at the source."),
    secret_options,
    _file_option("cert", "Client certificate for the source. Implies TLS."),
    _file_option("ca", "CA certificates of the source. Implies TLS."),
    click.option("--source-tls", is_flag=True, help="Connect to the source with TLS."),
)


def source_arguments(url: str, given: dict[str, Any]) -> dict[str, Any]:
    """Returns arguments of `create_mirror`, and removes `source_options` from `given`.

    Raises click.UsageError, which never repeats the URL, because that may contain a password.
    """
    scheme, separator, rest = url.partition("://")
    # A password that was pasted without escaping may contain any character.
    login, _, address = rest.rpartition("@")
    if not (separator and address and re.fullmatch(r"[A-Za-z+]+", scheme)):
        raise click.UsageError("--from must have the form SCHEME://HOST:PORT")
    if _SECRET_PARAMETER.search(address):
        raise click.UsageError("--from cannot have a secret as a parameter")
    user, _, password = map(unquote, login.partition(":"))
    named = given.pop("source_user")
    if user and named and user != named:
        raise click.UsageError("--from and --source-user name different users")
    if password and given["source_password_file"]:
        raise click.UsageError("give the password either in --from or in --source-password-file")
    user = user or named
    scheme = scheme.lower()
    secrets = given_secrets(given)
    secrets["password"] = password or secrets["password"]
    if user and not any(secrets.values()) and sys.stdin.isatty():
        secrets["password"] = ask_secret(f"password of {user} at the source")
    ca_pem = _pem("ca", given)
    certificate_pem = _pem("cert", given)
    if bool(certificate_pem) != bool(secrets["key_pem"]):
        raise click.UsageError("--source-cert-file and --source-key-file need each other")
    return {
        "source": f"{_TLS_SCHEMES.get(scheme, scheme)}://{address}",
        "user": user,
        "tls": bool(given.pop("source_tls") or scheme in _TLS_SCHEMES or ca_pem or certificate_pem),
        "ca_pem": ca_pem,
        "certificate_pem": certificate_pem,
        **secrets,
    }


def given_secrets(given: dict[str, Any]) -> dict[str, str]:
    """Returns the fields of MirrorSecrets, and removes `secret_options` from `given`."""
    secrets = {"key_pem": _pem("key", given)}
    for name, variable in _VARIABLES.items():
        if (file := given.pop(f"source_{name}_file")) is None:
            secrets[name] = os.environ.get(variable, "")
        elif file == "-":
            secrets[name] = ask_secret(f"{name} at the source")
        else:
            secrets[name] = _read(read_secret, name, file)
    return secrets


@contextmanager
def naming_flags() -> Iterator[None]:
    """Replaces the fields of the API in a failure with the options that set them."""
    try:
        yield
    except CommandFailed as failure:
        message = _FIELD.sub(lambda found: _FLAGS[found[1]], failure.message)
        raise CommandFailed(failure.reason, message, exit_code=failure.exit_code) from failure


def _pem(name: str, given: dict[str, Any]) -> str:
    if (file := given.pop(f"source_{name}_file")) is None:
        return ""
    text = _read(read_text, name, file)
    if "-----BEGIN " not in text:
        raise click.UsageError(f"--source-{name}-file {file} is not in PEM format")
    return text


def _read(read: Callable[[str, str], str], name: str, file: str) -> str:
    try:
        return read(f"--source-{name}-file", file)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
