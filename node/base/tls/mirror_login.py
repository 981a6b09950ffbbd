"""Turns the configuration and the secrets of a mirror into the TLS and login of its connections.

No error quotes a secret. On Linux, the private key never reaches a file system.
"""

from __future__ import annotations

import re
import ssl
from collections.abc import Iterator
from dataclasses import replace
from typing import NoReturn
from urllib.parse import urlsplit

from node.base.rpc.errors import RequestRefused, bad_request
from node.base.system_calls import private_file
from quorumq.channel import CallFailed
from quorumq.channel_security import ChannelSecurity, Presented
from quorumq.http_proxy import is_loopback
from quorumq.security_options import ConnectOptions
from quorumq.tls_files import ClientTls
from quorumq.trusted_cas import system_cas
from quorumq.v1.mirrors_pb2 import MirrorConfig, MirrorSecrets

_CLIENT_OPTION = re.compile(r"(\w+) \(QUORUMQ_\w+\)")
_FIELDS = {"ca_file": "ca_pem", "cert_file": "certificate_pem"}
_SERVER_NAME_ADVICE = re.compile(r", or set server_name to one")


def uses_tls(config: MirrorConfig) -> bool:
    """As in the client library, a certificate implies TLS."""
    return bool(config.tls or config.ca_pem or config.certificate_pem)


def has_login(secrets: MirrorSecrets) -> bool:
    return bool(secrets.password or secrets.token)


def needs_tls(config: MirrorConfig, secrets: MirrorSecrets, address: str) -> bool:
    """Returns whether the mirror may reach `HOST[:PORT][/PATH]` only with TLS.

    A mirror of release 0.8.0 or earlier lacks `allow_plaintext`. It keeps copying, because a
    standby that stopped with an upgrade would lose more than it protects.
    """
    is_allowed = config.allow_plaintext or not config.HasField("allow_plaintext")
    return has_login(secrets) and not is_allowed and not _is_local(address)


def exposed_address(config: MirrorConfig, secrets: MirrorSecrets) -> str:
    """Returns a configured address that needs TLS and lacks it, or else an empty string."""
    exposed = (one for one in _plaintext_addresses(config) if needs_tls(config, secrets, one))
    return next(exposed, "")


def exposure(address: str) -> str:
    return (
        f"refusing to send the mirror's login to {address[:200]} without TLS. Use TLS, or"
        " accept the risk with config.allow_plaintext"
    )


def guard_first_login(config: MirrorConfig, stored: MirrorSecrets) -> None:
    """Ends the exemption of an earlier release's mirror, unless it already has a login."""
    if not (config.allow_plaintext or has_login(stored)):
        config.allow_plaintext = False


def _plaintext_addresses(config: MirrorConfig) -> Iterator[str]:
    if not uses_tls(config):
        yield from config.source.partition("://")[2].split(",")
    management = config.options.get("management", "")  # RabbitMQ's API has a URL of its own.
    if management.startswith("http://"):
        yield management.removeprefix("http://").rpartition("@")[2]


def _is_local(address: str) -> bool:
    try:
        return is_loopback(f"{urlsplit(f'//{address}').hostname}:0")
    except ValueError:
        return False


def tls_context(config: MirrorConfig, secrets: MirrorSecrets) -> ssl.SSLContext | None:
    """Returns None for plaintext. Raises RequestRefused with the field that cannot be used."""
    if bool(config.certificate_pem) != bool(secrets.key_pem):
        raise bad_request("config.certificate_pem", "and secrets.key_pem must be given together")
    if address := exposed_address(config, secrets):
        raise RequestRefused("BAD_CONFIG", exposure(address))
    if not uses_tls(config):
        return None
    context = _trusting("config.ca_pem", config.ca_pem)
    if config.certificate_pem:
        _trusting("config.certificate_pem", config.certificate_pem)  # Only validates the PEM.
        try:
            with private_file() as (file, path):  # The ssl module reads a key only from a path.
                file.write(f"{config.certificate_pem}\n{secrets.key_pem}".encode())
                context.load_cert_chain(path, password=_refuse_passphrase)
        except ssl.SSLError:
            text = "is not the private key of config.certificate_pem in PEM format"
            raise bad_request("secrets.key_pem", text) from None
    return context


def _trusting(field: str, pem: str) -> ssl.SSLContext:
    """Returns a client context that trusts the CAs in `pem`, or the system's if it is empty."""
    if "PRIVATE KEY" in pem:
        raise bad_request(field, "is not secret, so it must not contain a private key")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    try:
        if pem:
            context.load_verify_locations(cadata=pem.encode("ascii", "ignore").decode())
        else:
            context.load_default_certs()
    except ssl.SSLError, ValueError:
        raise bad_request(field, "does not hold certificates in PEM format") from None
    return context


def _refuse_passphrase() -> NoReturn:
    raise bad_request("secrets.key_pem", "is encrypted; decrypt it with `openssl pkey`")


class SourceSecurity(ChannelSecurity):
    """The TLS and login of a mirror whose source is a quorumq cluster. Raises RequestRefused."""

    def __init__(self, config: MirrorConfig, secrets: MirrorSecrets) -> None:
        login = ConnectOptions(
            tls=False,  # The base class would read files.
            user=config.user or None,
            password=secrets.password or None,
            token=secrets.token or None,
        )
        try:
            super().__init__(login)
        except ValueError as error:
            text = in_mirror_terms(str(error)).replace(" or password_file", "")
            raise bad_request("secrets", f"cannot be used: {text}") from None
        # The client library quotes these options in errors, so they hold the mirror's field names.
        self.options = replace(
            login, ca_file="ca_pem" if config.ca_pem else None, cert_file="certificate_pem"
        )
        self._tls: ClientTls | None = None
        if context := tls_context(config, secrets):
            context.set_alpn_protocols(["h2"])
            pems = config.ca_pem, config.certificate_pem, secrets.key_pem
            ca, certificate, key = (pem.encode("ascii", "ignore") or None for pem in pems)
            self._tls = ClientTls(ca or system_cas().encode(), certificate, key, context)

    def material(self) -> ClientTls | None:
        return self._tls

    def explain(self, failure: CallFailed, sent: Presented, *, was_accepted: bool) -> CallFailed:
        """The remedies of a client do not apply to a mirror."""
        return failure


def in_mirror_terms(text: str) -> str:
    """Replaces the options in an error of the client library with the fields of a mirror."""
    text = _CLIENT_OPTION.sub(lambda found: _FIELDS.get(found[1], found[1]), text)
    return _SERVER_NAME_ADVICE.sub("", text)
