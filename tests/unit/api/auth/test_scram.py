"""Checks that stored verifiers can serve the SCRAM exchange of RFC 7677."""

import hashlib
import hmac
from base64 import b64decode

import pytest

from node.api.auth import scram


def test_a_verifier_accepts_the_proof_of_the_rfc_example():
    salt, nonce = "W22ZaJ0SNY7soEsUEjb6gQ==", "rOprNGfwEbeRWgbNEkqO"
    both = f"{nonce}%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0"
    message = f"n=user,r={nonce},r={both},s={salt},i=4096,c=biws,r={both}".encode()
    verifier = scram.make_verifier("pencil", scram.SHA_256, salt=b64decode(salt), iterations=4096)
    stored_key, server_key = map(b64decode, verifier.rpartition("$")[2].split(":"))
    proof = b64decode("dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=")
    signature = hmac.digest(stored_key, message, "sha256")
    client_key = bytes(a ^ b for a, b in zip(proof, signature, strict=True))
    assert hashlib.sha256(client_key).digest() == stored_key
    expected = b64decode("6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=")
    assert hmac.digest(server_key, message, "sha256") == expected


@pytest.mark.parametrize("mechanism", [scram.SHA_256, scram.SHA_512])
def test_only_the_password_matches_its_salted_verifier(mechanism):
    verifier = scram.make_verifier("pässword", mechanism)
    assert verifier != scram.make_verifier("pässword", mechanism)
    assert scram.matches("pässword", verifier)
    assert not scram.matches("password", verifier)
    assert not scram.matches("", "")
