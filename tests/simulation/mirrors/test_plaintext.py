"""Checks that a mirror's login leaves the machine without TLS only if that is allowed."""

from dataclasses import replace

import pytest

from quorumq.errors import QuorumqError
from quorumq.v1.mirrors_pb2 import MirrorConfig, MirrorSecrets
from tests.simulation.cluster import SimCluster
from tests.simulation.mirrors.harness import NAME, Link, two_sites
from tests.simulation.mirrors.queues import refusal

pytestmark = pytest.mark.longer

SOURCE = "quorumq://node-1:9400"
TOKEN = MirrorSecrets(token="a-token")


@pytest.fixture
def presented(monkeypatch):
    """Collects the endpoints for which a mirror has prepared a token."""
    connect, endpoints = Link.connect, set()

    def watched(link, endpoint, config, secrets):
        if secrets.token:
            endpoints.add(endpoint)
        return connect(link, endpoint.replace("localhost", "node-1"), config, secrets)

    monkeypatch.setattr(Link, "connect", watched)
    return endpoints


async def store_as_earlier_release(site):
    row = site.catalog.mirror_by_name[NAME]
    config = MirrorConfig.FromString(row.config)
    config.ClearField("allow_plaintext")
    context = site.cluster.nodes[1].services.mirrors.tools.context
    await context.change(row, config=config.SerializeToString())


def test_a_login_needs_tls_or_permission(presented):
    async def scenario(source, standby):
        mirrors = standby.client.mirrors
        await source.client.admin.create_topic("t")
        for dry_run in (True, False):
            with pytest.raises(QuorumqError, match="node-1:9400 without TLS"):
                await mirrors.create_mirror(NAME, SOURCE, token="a-token", dry_run=dry_run)
        await mirrors.create_mirror(NAME, SOURCE)
        assert await refusal(standby.alter(secrets=TOKEN)) == "BAD_CONFIG"
        assert not presented

        await mirrors.alter_mirror(NAME, token="a-token", allow_plaintext=True)
        await source.client.send("t", b"x")
        assert not (await standby.caught_up()).notices
        assert await standby.read("t") == await source.read("t")
        assert presented
        assert await refusal(standby.alter(allow_plaintext=False)) == "BAD_CONFIG"

    two_sites.run(scenario, nodes=1)


def test_a_source_on_loopback_cannot_send_the_login_elsewhere(presented):
    async def scenario(source, standby):
        await source.client.admin.create_topic("t", partitions=3)
        await source.client.send("t", b"x")
        mirrors = standby.client.mirrors
        await mirrors.create_mirror(NAME, "quorumq://localhost:9400", token="a-token")
        await standby.caught_up()
        assert await standby.read("t") == await source.read("t")
        assert presented == {"localhost:9400"}

    two_sites.run(scenario)


def test_a_secret_file_needs_the_same_permission(presented, tmp_path, caplog):
    def cluster(random, nodes):
        made = SimCluster(random, nodes=nodes)
        made.service_options = replace(made.service_options, mirror_secrets_dir=tmp_path)
        return made

    async def scenario(_source, standby):
        await standby.mirror()
        (tmp_path / f"{NAME}.token").write_text("a-token")
        await standby.until(lambda _: "without TLS" in caplog.text)
        assert not presented
        await standby.alter(allow_plaintext=True)
        await standby.until(lambda _: presented)

    two_sites.run(scenario, nodes=1, kind=cluster)


@two_sites(nodes=1)
async def test_an_earlier_mirror_keeps_its_login_but_gets_no_first_one(source, standby):
    await source.client.admin.create_topic("t")
    await standby.mirror()
    await store_as_earlier_release(standby)
    assert not (await standby.caught_up()).notices
    assert await refusal(standby.alter(secrets=TOKEN)) == "BAD_CONFIG"

    await standby.alter(secrets=TOKEN, allow_plaintext=True)
    await store_as_earlier_release(standby)
    await standby.alter(secrets=MirrorSecrets(token="renewed"))
    await source.client.send("t", b"x")
    (notice,) = (await standby.caught_up()).notices
    assert "--allow-plaintext" in notice.message
    assert await standby.read("t") == await source.read("t")
    await standby.alter(allow_plaintext=True)
    assert not (await standby.status()).notices
