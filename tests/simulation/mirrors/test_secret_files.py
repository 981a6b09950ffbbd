"""A mirror logs in with what an agent has last written to the nodes' directory."""

import asyncio
from dataclasses import replace

import pytest

from tests.simulation.cluster import SimCluster
from tests.simulation.mirrors.harness import NAME, Link, two_sites


@pytest.mark.longer
def test_a_renewed_token_is_used_and_an_empty_file_is_not(tmp_path, monkeypatch, caplog):
    presented, connect, file = [], Link.connect, tmp_path / f"{NAME}.token"

    def watched(link, endpoint, config, secrets):
        presented.append(secrets.token)
        return connect(link, endpoint, config, secrets)

    def cluster(random, nodes):
        made = SimCluster(random, nodes=nodes)
        made.service_options = replace(made.service_options, mirror_secrets_dir=tmp_path)
        return made

    async def scenario(source, standby):
        await source.client.admin.create_topic("t")
        await standby.mirror(allow_plaintext=True)
        for token in ("first-token", "second-token"):
            file.write_text(f"{token}\n")
            await standby.until(lambda _, token=token: presented[-1] == token)
            await source.client.send("t", b"x")
        revision = standby.catalog.mirror_by_name[NAME].revision
        await asyncio.sleep(5)
        file.write_text("")
        await standby.until(lambda _: "keeps its login" in caplog.text)
        assert standby.catalog.mirror_by_name[NAME].revision == revision
        await standby.caught_up()
        assert await standby.read("t") == await source.read("t")

    monkeypatch.setattr(Link, "connect", watched)
    two_sites.run(scenario, nodes=1, kind=cluster)
