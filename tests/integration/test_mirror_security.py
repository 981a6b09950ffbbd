"""Mirrors a real cluster that requires TLS and logins, into another one."""

import asyncio
import os
from base64 import b64encode
from types import SimpleNamespace

import pytest
import pytest_asyncio
from cryptography.hazmat.primitives import serialization

from node.local_cluster import LocalCluster
from quorumq import connect
from quorumq.errors import PermissionDenied, QuorumqError
from tests.integration.mirrors import is_promoted, until_mirror, values

pytestmark = pytest.mark.exhaustive

PASSWORD, WRONG_PASSWORD = "correct hörse: battery", "incorrect staple"


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def sites():
    """The source has two workers, so some pulls are relayed. Neither side may log a secret."""
    settings = {"log_level": "debug"}
    east = LocalCluster(1, secure=True, workers=2, settings=settings)
    west = LocalCluster(1, secure=True, settings=settings)
    west.nodes[1].start()
    async with (
        east,
        west,
        connect(east.servers, **east.client_options) as source,
        connect(west.servers, **west.client_options) as standby,
    ):
        for user, action in ("copier", "admin"), ("viewer", "describe"):
            await source.security.create_user(user, password=PASSWORD)
            await source.security.grant(user, action, cluster=True)
        certificate, key = (path.read_text() for path in east.issue_client_certificate("copier"))
        secrets = [PASSWORD, WRONG_PASSWORD, "hörse", "h\\u00f6rse", key.splitlines()[1]]
        secrets.append(b64encode(f"copier:{PASSWORD}".encode()).decode())

        async def create(name, address=f"quorumq://{east.servers}", client=standby, **fields):
            fields = {"ca_pem": east.tls.ca_file.read_text(), **fields}
            return await client.mirrors.create_mirror(name, address, **fields)

        yield SimpleNamespace(**locals())
        logs = [path.read_text() for one in (east, west) for path in one.base_dir.glob("*.log")]
        assert "CreateMirror" in "".join(logs)
        for text in (*logs, str(await standby.mirrors.list_mirrors())):
            assert not [secret for secret in secrets if secret in text]


async def test_unusable_certificates_and_logins_are_explained(sites):
    login, certificate, key = {"user": "copier", "password": PASSWORD}, sites.certificate, sites.key
    other_key = sites.west.issue_client_certificate("other")[1].read_text()
    encrypted = serialization.load_pem_private_key(key.encode(), None).private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.BestAvailableEncryption(b"phrase"),
    )
    for fields, expected in (
        ({"ca_pem": "nonsense"}, "ca_pem: does not hold certificates"),
        ({"ca_pem": sites.west.tls.ca_file.read_text(), **login}, "not signed by a CA in ca_pem"),
        ({"ca_pem": "", **login}, "requires TLS. Set ca_pem"),
        ({"certificate_pem": certificate}, "must be given together"),
        ({"certificate_pem": certificate + key, "key_pem": key}, "must not contain a private key"),
        ({"certificate_pem": certificate, "key_pem": other_key}, "is not the private key"),
        ({"certificate_pem": certificate, "key_pem": encrypted.decode()}, "is encrypted"),
        ({"user": "copier"}, "user needs password"),
        ({"token": WRONG_PASSWORD}, "token is not a token"),
        ({}, "check the login of the mirror"),
        ({**login, "password": WRONG_PASSWORD}, "check the login of the mirror"),
        ({**login, "user": "viewer"}, "needs the right admin"),
        ({"address": f"quorumq://a:{PASSWORD}@{sites.east.servers}"}, "must not contain a login"),
    ):
        with pytest.raises(QuorumqError) as raised:
            await sites.create("refused", **fields)
        message = raised.value.message
        assert expected in message
        assert not [one for one in (*sites.secrets, "QUORUMQ_", "_file") if one in message]
    assert not await sites.standby.mirrors.list_mirrors()
    token = (await sites.source.security.create_token("copier")).secret
    sites.secrets.append(token)
    for fields in {"certificate_pem": certificate, "key_pem": key}, {"token": token}:
        plan = (await sites.create("tried", include_security=True, dry_run=True, **fields)).plan
        assert "copier" in [one.name for one in plan]


async def test_a_mirror_needs_an_administrator_on_both_sides_until_its_promotion(sites):
    source, standby, west = sites.source, sites.standby, sites.west
    await source.admin.create_topic("orders", partitions=2, record_bytes_max=16 << 20)
    await source.admin.create_topic("small", placement="shared")
    large = [os.urandom(15 << 20) for _ in range(2)]
    await source.send("orders", large[0], partition=0)
    await source.send("small", b"1")
    await sites.create("dr", user="copier", password=PASSWORD)

    await standby.security.create_user("viewer", password=PASSWORD)
    await standby.security.grant("viewer", "describe", cluster=True)
    login = {"ca_file": str(west.tls.ca_file), "user": "viewer", "password": PASSWORD}
    async with connect(west.servers, **login) as viewer:
        assert PASSWORD not in str(await viewer.mirrors.get_mirror("dr"))
        changes = viewer.mirrors.pause_mirror, viewer.mirrors.promote_mirror
        calls = (change("dr") for change in (*changes, viewer.mirrors.delete_mirror))
        results = await asyncio.gather(
            sites.create("other", client=viewer), *calls, return_exceptions=True
        )
        assert {type(one) for one in results} == {PermissionDenied}

    await until_mirror(standby, "dr", lambda one: len(one.parts) == 3 and not one.is_copying)
    await source.security.alter_user("copier", disabled=True)
    await until_mirror(standby, "dr", lambda one: all(part.lag_ms for part in one.parts))
    await source.send("orders", large[1], partition=0)
    await source.send("small", b"2")
    await until_mirror(standby, "dr", lambda one: "check the login" in str(one.problems))
    assert await values(standby, "small") == [b"1"]

    await source.security.alter_user("copier", disabled=False, password=WRONG_PASSWORD)
    await standby.mirrors.alter_mirror("dr", password=WRONG_PASSWORD)
    await standby.mirrors.promote_mirror("dr")
    await until_mirror(standby, "dr", is_promoted)
    assert await values(standby, "small") == [b"1", b"2"]
    is_equal = await values(standby, "orders") == large  # A difference would be slow to show.
    assert is_equal
