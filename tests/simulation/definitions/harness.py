"""Runs the steps of `quorumq definitions` on a simulated node that requires authentication."""

import json
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path

import quorumq
from node.api.auth.options import AuthMode, SecurityOptions
from node.definitions.descriptions import label
from node.definitions.parse.document import dump
from node.definitions.plan.state import ClusterState
from node.definitions.source import DefinitionsSource
from quorumq.testing.in_process import InProcessChannel
from tests.simulation.harness import ROOT_TOKEN
from tests.simulation.loop import run_simulation
from tests.simulation.whole.environment import WholeCluster, repeatable_process

SHOP = Path(__file__).with_name("shop.yaml").read_text()
PASSWORD = "an-example-password"


def rabbitmq_export(sections):
    return json.dumps({"rabbit_version": "4.2.5", **sections})


class Operator:
    def __init__(self, cluster, client, resources):
        self.cluster = cluster
        self.client = client
        self._resources = resources

    async def logged_in(self, token):
        metadata = [("authorization", f"Bearer {token}")]
        channels = partial(InProcessChannel, self.cluster.clients, metadata=metadata)
        opening = quorumq.connect([self.cluster.nodes[1].client_endpoint], channels=channels)
        client = await self._resources.enter_async_context(opening)
        return Operator(self.cluster, client, self._resources)

    async def compare(self, text, *, prunes=False):
        return await DefinitionsSource.parse(text.encode(), "file", prunes=prunes).compare(
            self.client
        )

    async def drift(self, text, *, prunes=False):
        trial = await self.compare(text, prunes=prunes)
        assert trial.problems == []
        return changes_of(trial)

    async def apply(self, text, *, prunes=False):
        """Confirms any loss, and returns the changes, which must be those that were announced."""
        source = DefinitionsSource.parse(text.encode(), "file", prunes=prunes)
        trial = await source.compare(self.client)
        assert trial.problems == []
        outcome = await source.apply(self.client, trial)
        assert outcome.problems == []
        assert changes_of(outcome) == changes_of(trial)
        assert await self.drift(text, prunes=prunes) == set()
        return changes_of(outcome)

    async def export(self, *namespaces):
        state = ClusterState(namespaces)
        await state.load(self.client, with_access=True)
        return dump(state.exported())


def changes_of(outcome):
    return {f"{change.outcome} {label(item)}" for item, change in outcome.planner.changes}


def as_root(test):
    def run(monkeypatch, tmp_path):
        async def main(random):
            cluster = WholeCluster(random, nodes=1)
            security = SecurityOptions(mode=AuthMode.REQUIRED, root_token_file=tmp_path / "token")
            cluster.service_options = replace(cluster.service_options, security=security)
            await cluster.start()
            async with AsyncExitStack() as resources:
                resources.push_async_callback(cluster.close)
                await test(await Operator(cluster, None, resources).logged_in(ROOT_TOKEN))

        (tmp_path / "token").write_text(ROOT_TOKEN)
        monkeypatch.setenv("BILLING_PASSWORD", PASSWORD)
        with repeatable_process(1):
            run_simulation(main, 1, until_s=3_000)

    return run
