"""Describes what a protocol adapter knows about a caller before it is authenticated."""

from __future__ import annotations

import base64
from dataclasses import dataclass, field

from node.base.rpc.errors import RequestRefused

AUTHORIZATION_BYTES_MAX = 16_000


@dataclass(frozen=True, slots=True)
class ClientCertificate:
    """Identifies the holder of a certificate that the TLS layer has verified."""

    common_name: str
    expires_at_ms: int
    mqtt_client_id: str = ""  # If set, it is the only one that the holder may use.


@dataclass(frozen=True, slots=True)
class Origin:
    """Describes the connection on which a call arrived."""

    host: str = ""
    # This distinguishes the connection from all others that are open on this node.
    connection_id: str = ""
    certificate: ClientCertificate | None = None
    protocol: str = ""


@dataclass(frozen=True, slots=True)
class Password:
    """Holds a user name and a password."""

    user: str
    password: str = field(repr=False)
    mqtt_client_id: str | None = None
    mqtt_vhost: str = "/"


@dataclass(frozen=True, slots=True)
class BearerToken:
    """Holds an API token, the root token or a JWT."""

    secret: str = field(repr=False)


@dataclass(frozen=True, slots=True)
class SignedRequest:
    """Holds an AWS Signature Version 4, and the text that it must be the signature of."""

    # This may be a secret that was typed into the wrong field.
    key_id: str = field(repr=False)
    scope: str  # DAY/REGION/SERVICE/aws4_request
    signed_text: bytes
    signature: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class ScramProof:
    """Holds the outcome of a SCRAM exchange."""

    user: str
    # This is the verifier whose password the client has proved to know, or empty if it failed.
    verifier: str = field(repr=False)


@dataclass(frozen=True, slots=True)
class SignInCallback:
    """Holds what a browser brings back from the OIDC issuer, and what it had started with."""

    code: str = field(repr=False)
    state: str
    secret: str = field(repr=False)
    redirect_uri: str


Credentials = Password | BearerToken | SignedRequest | ScramProof


class ProviderUnavailable(RequestRefused):
    """Asks a client to log in again later, because its password cannot be checked now."""


def parse_authorization(header: str) -> Credentials:
    """Parses the value of an `authorization` header. Raises RequestRefused."""
    scheme, _, value = header.strip().partition(" ")
    scheme = scheme.lower()
    value = value.strip()
    if len(header) > AUTHORIZATION_BYTES_MAX:
        problem = f"has more than {AUTHORIZATION_BYTES_MAX} bytes"
    elif scheme == "bearer" and value:
        return BearerToken(value)
    elif scheme == "basic":
        try:
            user, password = base64.b64decode(value, validate=True).decode().split(":", 1)
        except ValueError:
            problem = "is not the base64 encoding of user:password"
        else:
            return Password(user, password)
    else:
        problem = "must be 'Bearer <token>' or 'Basic <base64 of user:password>'"
    raise RequestRefused("UNAUTHENTICATED", f"the authorization header {problem}")
