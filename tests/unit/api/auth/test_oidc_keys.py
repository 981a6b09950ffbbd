"""Checks that the verifier follows the issuer's key set, and survives its outages."""

import json
import random
import time

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from node.api.auth import oidc
from node.api.auth.options import OidcOptions
from node.base.rpc.errors import RequestRefused
from quorumq import __version__
from tests.unit.flaky_service import flaky_service

KEYS = {name: Ed25519PrivateKey.generate() for name in ("old", "new")}


def token(name, **changes):
    claims = {"iss": "issuer", "aud": "broker", "sub": "app", "exp": time.time() + 600}
    key = jwt.Key.load(KEYS[name], "EdDSA")
    return jwt.PyJWS().encode(json.dumps(claims | changes).encode(), key, headers={"kid": name})


def publish(path, name):
    key = jwt.get_algorithm_by_name("EdDSA").to_jwk(KEYS[name].public_key(), as_dict=True)
    path.write_text(json.dumps({"keys": [{**key, "kid": name, "use": None, "alg": None}]}))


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


async def test_a_null_claim_counts_as_absent(tmp_path):
    publish(path := tmp_path / "keys.json", "old")
    verifier = verifier_of(path)
    principal = await verifier.verify(token("old", groups=None, nbf=None, iat=None, jti=None))
    assert (principal.name, principal.groups) == ("oidc:app", ())
    for required in ("exp", "iss", "aud", "sub"):
        with pytest.raises(RequestRefused, match=f"UNAUTHENTICATED.*{required}"):
            await verifier.verify(token("old", **{required: None}))


async def test_discovery_uses_a_private_ca_and_credentials_and_survives_breaks(
    tmp_path, monkeypatch
):
    monkeypatch.setenv("no_proxy", "127.0.0.1,localhost")
    monkeypatch.setattr(oidc, "FETCH_INTERVAL_S_MIN", 0)
    publish(keys := tmp_path / "keys.json", "old")
    (secret := tmp_path / "credentials").write_text("a-token\n")
    with flaky_service(tmp_path) as service:
        url = service.url
        discovery = json.dumps({"issuer": url, "jwks_uri": f"{url}/moved"}).encode()
        service.documents = {"/.well-known/openid-configuration": discovery, "/moved": "/keys"}
        service.documents["/keys"] = keys.read_bytes()
        service.breaks = [True, False, True]
        options = {"issuer": url, "audience": "broker", "jwks_url": "", "credentials_file": secret}
        verifier = oidc.OidcVerifier(OidcOptions(**options, ca_file=service.ca_file))
        assert (await verifier.verify(token("old", iss=url))).name == "oidc:app"
        assert [(one["User-Agent"], one["Authorization"]) for one in service.requests] == [
            (f"quorumq/{__version__}", "Bearer a-token")
        ] * 6

        secret.write_text("user:password")
        service.documents["/moved"] = f"{url.replace('127.0.0.1', 'localhost')}/keys"
        with pytest.raises(RequestRefused, match="not among the issuer's keys"):
            await verifier.verify(token("new", iss=url))
        sent = [one["Authorization"] for one in service.requests[-2:]]
        assert sent == ["Basic dXNlcjpwYXNzd29yZA==", None]

        with pytest.raises(RequestRefused, match="could not be fetched"):
            await oidc.OidcVerifier(OidcOptions(**options)).verify(token("old", iss=url))


async def test_a_jwt_cannot_claim_the_groups_of_a_configured_provider(tmp_path):
    path = tmp_path / "keys.json"
    publish(path, "old")
    kept = ["ops", "ldap", "http://example.org/ops"]
    claimed = [*kept, "ldap:ops", "http:ops"]
    for providers, groups in (((), claimed), (("ldap", "http"), kept)):
        options = OidcOptions(
            issuer="issuer", audience="broker", jwks_url=path.as_uri(), other_providers=providers
        )
        principal = await oidc.OidcVerifier(options).verify(token("old", groups=claimed))
        assert principal.groups == tuple(f"group:{name}" for name in groups)


FLAWS = {
    "iss": [None, "", "other", "issue", "ISSUER", ["issuer"], 1, True],
    "aud": [None, "", "other", "broke", [], ["other"], {"broker": 1}, 1, True],
    "sub": [None, "", "x" * 256, "\ud800", 7, ["app"], True],
    "exp": [None, 0, 1, -1, "soon", [], True, float("nan"), float("inf")],
    "nbf": [2**40, "soon", []],
    "groups": [
        *(7, True, False, {}, {"contractors": True}, [str(n) for n in range(201)]),
        *(["staff", one] for one in (7, None, ["x"], {"name": "x"}, "x\n", "x\0", "\udc80")),
    ],
    "_claim_names": [{"groups": "src1"}, "groups", ["groups"]],
    "groups:src1": [{"endpoint": "https://graph.invalid"}],
}
HARMLESS = {
    "groups": [None, [], "staff", ["staff", "contractors"], ["no\xa0entry can name this"]],
    "aud": ["broker", ["other", "broker"]],
    "_claim_names": [None, {}, {"address": "src1"}],
    "hasgroups": [None, False],
}


@pytest.mark.parametrize("seed", [1, 2])
async def test_only_a_flawless_token_logs_in_and_it_has_all_its_groups(tmp_path, seed):
    publish(path := tmp_path / "keys.json", "old")
    verifier = verifier_of(path)
    rng = random.Random(seed)
    flaws = [{name: value} for name, values in FLAWS.items() for value in values]
    flaws += [{"hasgroups": said, "groups": none} for said in (True, "true") for none in (None, [])]
    for flaw in flaws:
        claims = {name: rng.choice(values) for name, values in HARMLESS.items()}
        good = token("old", **claims)
        listed = [claims["groups"]] if claims["groups"] == "staff" else claims["groups"] or []
        expected = tuple(f"group:{name}" for name in listed if name.isprintable())
        assert (await verifier.verify(good)).groups == expected
        at = rng.randrange(len(good) - 1)  # The last character has unused bits.
        damaged = good[:at] + rng.choice("AZ._".replace(good[at], "")) + good[at + 1 :]
        for bad in (token("old", **claims | flaw), damaged, good[:at]):
            with pytest.raises(RequestRefused):
                await verifier.verify(bad)


async def test_too_many_groups_do_not_matter_if_another_claim_is_used(tmp_path):
    publish(path := tmp_path / "keys.json", "old")
    options = OidcOptions(
        issuer="issuer", audience="broker", jwks_url=path.as_uri(), groups_claim="roles"
    )
    signed = token("old", roles=["ops"], hasgroups=True, _claim_names={"groups": "src1"})
    assert (await oidc.OidcVerifier(options).verify(signed)).groups == ("group:ops",)
