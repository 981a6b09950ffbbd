"""Checks that the verifier follows the issuer's key set, and survives its outages."""

import json
import time

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from node.auth import oidc
from node.auth.options import OidcOptions
from node.rpc.errors import RequestRefused

KEYS = {name: Ed25519PrivateKey.generate() for name in ("old", "new")}


def token(name):
    claims = {"iss": "issuer", "aud": "broker", "sub": "app", "exp": time.time() + 600}
    return jwt.encode(claims, KEYS[name], "EdDSA", {"kid": name})


def publish(path, name):
    key = jwt.get_algorithm_by_name("EdDSA").to_jwk(KEYS[name].public_key(), as_dict=True)
    path.write_text(json.dumps({"keys": [{**key, "kid": name}]}))


def verifier_of(path):
    return oidc.OidcVerifier(
        OidcOptions(issuer="issuer", audience="broker", jwks_url=path.as_uri())
    )


@pytest.mark.parametrize(
    "outage", ["", "[]", '{"keys": 1}', "[" * 100_000, " " * (2 << 20)], ids=len
)
async def test_keys_rotate_and_are_kept_while_the_key_set_is_unusable(
    tmp_path, monkeypatch, outage
):
    monkeypatch.setattr(oidc, "FETCH_INTERVAL_S_MIN", 0)
    path = tmp_path / "keys.json"
    verifier = verifier_of(path)
    publish(path, "old")
    assert (await verifier.verify(token("old"))).name == "oidc:app"
    path.write_text(outage)
    with pytest.raises(RequestRefused, match="THROTTLED"):
        await verifier.verify(token("new"))
    await verifier.verify(token("old"))
    publish(path, "new")
    await verifier.verify(token("new"))
    assert not verifier.has_key("old")
    with pytest.raises(RequestRefused, match=r"UNAUTHENTICATED.*signing key"):
        await verifier.verify(token("old"))


async def test_unknown_key_ids_do_not_cause_a_fetch_each(tmp_path, monkeypatch):
    monkeypatch.setattr(oidc, "FETCH_INTERVAL_S_MIN", 600)
    path = tmp_path / "keys.json"
    verifier = verifier_of(path)
    publish(path, "old")
    await verifier.verify(token("old"))
    publish(path, "new")
    with pytest.raises(RequestRefused, match="THROTTLED"):
        await verifier.verify(token("new"))
