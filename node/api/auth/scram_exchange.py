"""Runs the server's side of a SCRAM exchange (RFC 5802) against a stored verifier."""

from __future__ import annotations

import hashlib
import hmac
import re
import secrets
from base64 import b64decode, b64encode
from collections.abc import Callable, Sequence

from node.api.auth.credentials import ScramProof
from node.api.auth.scram import DIGESTS
from node.base.rpc.errors import RequestRefused

_NAME = rb"(?:[^,=\x00]|=2C|=3D){1,600}"
# Channel binding is not offered, so its flag is `n` or `y`. Optional extensions are ignored.
_CLIENT_FIRST = re.compile(
    rb"([ny],(?:a=(%b))?,)(n=(%b),r=([\x21-\x2b\x2d-\x7e]{1,500})(?:,.*)?)" % (_NAME, _NAME)
)
_CLIENT_FINAL = re.compile(rb"(c=([^,]*),r=([^,]*)(?:,[^p].*)?),p=([A-Za-z0-9+/]{4,100}={0,2})")


class ScramExchange:
    """Holds the state between a client's two messages. A malformed one raises RequestRefused."""

    def __init__(self, mechanism: str, client_first: bytes) -> None:
        match = _CLIENT_FIRST.fullmatch(client_first)
        if match is None:
            raise _malformed("first")
        gs2_header, authorization_id, bare_message, user, client_nonce = match.groups()
        if authorization_id not in (None, user):
            raise _malformed("first")
        self.mechanism = mechanism
        self.user = user.decode(errors="replace").replace("=2C", ",").replace("=3D", "=")
        self._binding = b64encode(gs2_header)
        self._transcript = bare_message  # grows into the RFC's AuthMessage, which both sides sign
        self._client_nonce = client_nonce
        self._nonce = client_nonce + secrets.token_urlsafe(24).encode()
        self._verifier = ""
        self._former: Sequence[str] = ()

    def challenge(
        self, verifier_of: Callable[[str, str], str], former: Sequence[str] = ()
    ) -> bytes:
        """Returns the server's first message. `verifier_of` takes a user and a mechanism.

        `finish` also recognizes the passwords of the `former` verifiers that have the same salt.
        """
        self._former = former
        self._verifier = verifier_of(self.user, self.mechanism)
        iterations, salt = self._verifier.split("$")[1].encode().split(b":")
        message = b"r=%b,s=%b,i=%b" % (self._nonce, salt, iterations)
        self._transcript += b"," + message
        return message

    def finish(self, client_final: bytes) -> tuple[ScramProof, bytes]:
        """Returns the credentials, and the last message, to be sent only if they are accepted."""
        match = _CLIENT_FINAL.fullmatch(client_final)
        if match is None:
            raise _malformed("final")
        without_proof, binding, nonce, encoded_proof = match.groups()
        # Before version 2.6.1, librdkafka sends its own nonce twice.
        nonces = self._nonce, self._client_nonce + self._nonce
        if binding != self._binding or nonce not in nonces:
            raise _malformed("final")
        try:
            proof = b64decode(encoded_proof)
        except ValueError:
            raise _malformed("final") from None
        digest = DIGESTS[self.mechanism]
        transcript = self._transcript + b"," + without_proof
        for verifier in (self._verifier, *self._former):
            stored_key, server_key = map(b64decode, verifier.split("$")[2].split(":"))
            if _proves(proof, stored_key, transcript, digest):
                signature = hmac.digest(server_key, transcript, digest)
                return ScramProof(self.user, verifier), b"v=" + b64encode(signature)
        return ScramProof(self.user, ""), b""


def _proves(proof: bytes, stored_key: bytes, transcript: bytes, digest: str) -> bool:
    signature = hmac.digest(stored_key, transcript, digest)
    if len(proof) != len(signature):
        return False
    client_key = bytes(a ^ b for a, b in zip(proof, signature, strict=True))
    return hmac.compare_digest(hashlib.new(digest, client_key).digest(), stored_key)


def _malformed(which: str) -> RequestRefused:
    return RequestRefused("UNAUTHENTICATED", f"the client's {which} SCRAM message is malformed")
