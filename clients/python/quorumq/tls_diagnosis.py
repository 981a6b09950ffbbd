"""Finds out whether a connection failed because of TLS settings, and words the remedy.

A peer that expects TLS, or that rejects a client certificate, often just closes the socket. Such
cases are told apart with short extra connections, which carry no requests and no credentials.
"""

from __future__ import annotations

import asyncio
import re
import ssl

from grpc import StatusCode

from quorumq.channel import CallFailed
from quorumq.channel_security import ChannelSecurity
from quorumq.http_proxy import proxy_hint
from quorumq.security_options import label
from quorumq.tls_files import ClientTls, client_context, validity_problem

PROBE_TIMEOUT_S = 2.0

_TRAILERS = (
    ("quorumq-reason", "TLS_MISMATCH"),
    ("quorumq-retriable", "true"),
    ("quorumq-outcome", "known"),
)
# The client preface and an empty SETTINGS frame (RFC 9113, section 3.4).
_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes((0, 0, 0, 4, 0, 0, 0, 0, 0))
_FRAME_HEADER_BYTES = 9
_FRAME_BYTES_MAX = 16_384
_FRAMES_MAX = 8
_SETTINGS, _GOAWAY, _ACK = 4, 7, 1

# These match the messages of both gRPC and the ssl module.
_WRONG_NAME = re.compile(
    r"hostname verification|(hostname|address) mismatch|not in peer cert", re.I
)
_UNTRUSTED = re.compile(
    r"CERTIFICATE_VERIFY_FAILED(?:\] certificate verify failed)?(?:: ([^:(]+))?"
)
_NOT_TLS = re.compile(r"WRONG_VERSION_NUMBER|RECORD_LAYER_FAILURE")
_CERTIFICATE_ALERT = re.compile(r"ALERT_(UNKNOWN_CA|\w*CERTIFICATE)")
_HUNG_UP = re.compile(r"closed|reset|broken pipe|end of tcp|eof|handshake|pars|alert|TSI_", re.I)


def tls_failure(problem: str) -> CallFailed:
    """Returns the failure that becomes TlsMismatch."""
    return CallFailed(StatusCode.ABORTED, problem, _TRAILERS)


async def diagnose(endpoint: str, security: ChannelSecurity, error: str) -> str:
    """Returns the cause and remedy of a failure to connect, or nothing if TLS is not to blame.
    `error` is the message of the library that tried to connect."""
    material = security.material()
    if material is not None and (problem := _named_problem(endpoint, security, material, error)):
        return problem
    if not _HUNG_UP.search(error) or proxy_hint(endpoint):  # A probe would bypass the proxy.
        return ""
    try:
        async with asyncio.timeout(PROBE_TIMEOUT_S):
            return await _probed_problem(endpoint, security, material)
    except TimeoutError:
        return ""


def _named_problem(
    endpoint: str, security: ChannelSecurity, material: ClientTls, error: str
) -> str:
    if _WRONG_NAME.search(error):
        return wrong_name(endpoint, security)
    if found := _UNTRUSTED.search(error):
        detail = (found[1] or "verification failed").strip()
        if "expired" in detail or "not yet valid" in detail:
            return (
                f"the certificate of {endpoint} or of its CA is outside its validity period"
                f" ({detail}). Renew it, or correct this machine's clock"
            )
        trusted = security.options.ca_file or "the system's trust store"
        return (
            f"the certificate of {endpoint} is not signed by a CA in {trusted} ({detail}). Set"
            f" {label('ca_file')} to the cluster's CA certificate"
        )
    if _NOT_TLS.search(error):
        return _not_tls(endpoint)
    if _CERTIFICATE_ALERT.search(error):
        return _certificate_rejected(endpoint, security, material)
    return ""


async def _probed_problem(
    endpoint: str, security: ChannelSecurity, material: ClientTls | None
) -> str:
    """Blames a setting only if another one works and the client's own then fails again. A node
    that is starting or stopping closes connections too."""
    name = security.server_name(endpoint)
    own = None if material is None else material.context
    speaks_tls = await _answers(endpoint, client_context(verify=False), name)
    if speaks_tls and material is None:
        problem = _tls_required(endpoint)
    elif speaks_tls and material is not None and material.certificate is not None:
        problem = _certificate_rejected(endpoint, security, material)
    elif not speaks_tls and material is not None and await _answers(endpoint, None, name):
        problem = _not_tls(endpoint)
    else:
        return ""
    return "" if await _answers(endpoint, own, name) else problem


async def _answers(endpoint: str, context: ssl.SSLContext | None, name: str) -> bool:
    """Returns whether the endpoint acknowledges the settings of an HTTP/2 connection."""
    host, _, port = endpoint.rpartition(":")
    try:
        reader, writer = await asyncio.open_connection(
            host.strip("[]"), int(port), ssl=context, server_hostname=name if context else None
        )
        try:
            writer.write(_PREFACE)
            for _ in range(_FRAMES_MAX):
                head = await reader.readexactly(_FRAME_HEADER_BYTES)
                size, kind, flags = int.from_bytes(head[:3]), head[3], head[4]
                if kind == _SETTINGS and flags & _ACK:
                    return True
                if kind == _GOAWAY or size > _FRAME_BYTES_MAX:
                    break
                await reader.readexactly(size)
            return False
        finally:
            writer.transport.abort()
    # At exit, resolving a name raises RuntimeError, because that needs a new thread.
    except OSError, EOFError, RuntimeError, OverflowError, ValueError:
        return False


def wrong_name(endpoint: str, security: ChannelSecurity) -> str:
    """Returns the remedy for a certificate that lacks the expected name."""
    return (
        f"the certificate of {endpoint} is not valid for the host name"
        f" {security.server_name(endpoint)!r}. Connect by a name that it lists, or set"
        f" {label('server_name')} to one"
    )


def _tls_required(endpoint: str) -> str:
    return (
        f"{endpoint} requires TLS. Set {label('ca_file')} to the cluster's CA certificate, or"
        f" {label('tls')} to true if the system trusts that CA"
    )


def _not_tls(endpoint: str) -> str:
    return (
        f"{endpoint} does not use TLS. Check the port, enable TLS on the node, or set"
        f" {label('tls')} to false"
    )


def _certificate_rejected(endpoint: str, security: ChannelSecurity, material: ClientTls) -> str:
    if material.certificate is None:
        return f"{endpoint} requires a client certificate. Set {label('cert_file')} and its key"
    rejected = f"{endpoint} rejected the client certificate {security.options.cert_file}"
    if problem := validity_problem(security.options, material):
        return f"{rejected}, which {problem}. Replace it with a current one"
    return f"{rejected}. Use a client certificate that the cluster's CA has signed"
