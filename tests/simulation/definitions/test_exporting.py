"""An export, applied to an empty cluster, gives the same catalog apart from the listed omissions.

`python -m tests.simulation.definitions.test_exporting FIRST LAST` tries other seeds.
"""

import sys
from contextlib import asynccontextmanager, suppress

import pytest
import yaml

from node.cli.backup.errors import BackupFailed
from node.definitions.descriptions import omission_comments
from node.definitions.parse.document import dump
from node.definitions.plan.planner import Item
from node.definitions.plan.state import ClusterState
from quorumq.errors import AlreadyExists, NotFound
from tests.deployments import model, vocabulary
from tests.deployments.choices import Repertoire
from tests.deployments.generator import generate
from tests.simulation.definitions import catalogs
from tests.simulation.definitions.harness import Operator, as_root
from tests.simulation.kafka.share_admin import ShareAdmin
from tests.simulation.loop import run_simulation
from tests.simulation.whole.deployed import changes
from tests.simulation.whole.deployed.configuration import PREFIX
from tests.simulation.whole.deployed.connections import BadRequest, Connections
from tests.simulation.whole.deployed.consumers import KafkaGroup
from tests.simulation.whole.deployed.rights import Rights
from tests.simulation.whole.environment import WholeCluster, repeatable_process
from tests.simulation.whole.ledger import WholeLedger
from tests.simulation.whole.operations.site import Site, check_logins
from tests.simulation.whole.world import World

_STEPS = 40
_GROUP = "app"  # Kafka consumers and native subscriptions share this name.
_REPERTOIRE = Repertoire(
    publishers=("native",),
    consumers=("kafka", "share", "queue", "stream"),
    origins=changes.ORIGINS,
    queue_types=("classic", "quorum", "stream", *changes.OWN_TYPES),
    exchange_types=vocabulary.EXCHANGE_TYPES + vocabulary.PLUGIN_EXCHANGE_TYPES,
    placements=("", "dedicated"),
    without={model.Subscribe, model.Purge, model.LoseMajority},
)


@asynccontextmanager
async def empty_site(random, nodes=1):
    cluster = WholeCluster(random, nodes=nodes)
    check_logins(cluster)
    world = World(cluster, WholeLedger(None), random, has_faults=False)
    try:
        await cluster.start()
        async with world.connected(), world.resources:
            yield Site("export", world, cluster, world.client)
    finally:
        await cluster.close()


class CatalogPlayer:
    """Plays what a step does to the catalog."""

    def __init__(self, site):
        self.site = site
        self.rights = Rights(site, None)
        self.catalog = site.cluster.brokers()[0].catalog
        self._native_ids = set()

    async def play(self, step):
        admin = self.site.client.admin
        match step:
            case model.Publish():
                pass
            case model.Take(protocol="kafka"):
                subscribe = model.Subscribe(_GROUP, step.protocol, step.queue)
                with Connections(self.site) as connections:
                    await KafkaGroup(connections, subscribe, is_stream=True).receive()
            case model.Take(protocol="share"):
                member = ShareAdmin(self.site.cluster, _GROUP)
                await member.beat("a", step.queue)
                await member.beat("a", epoch=-1)
            case model.Take():
                await admin.create_subscription(step.queue, _GROUP, kind=step.protocol)
                await self.site.catch_up()
                self._native_ids.add(self._subscription_id(f"default/{step.queue}"))
            case model.Revoke():
                await self.rights.deny(step.right, step.resource)
            case model.Grant():
                await self.rights.allow(step.right, step.resource)
            case model.Restore():
                await changes.restore(self.site, step)
            case _:
                await changes.apply(self.site, step)
                if isinstance(step, model.DeclareQueue) and step.placement:
                    await admin.alter_topic(step.queue, placement=step.placement)

    def _subscription_id(self, topic_name):
        topic = self.catalog.topic_by_name(topic_name)
        return self.catalog.subscription_by_name(topic.number, _GROUP).subscription_id

    def may_omit(self, key):
        """Listing an omission excuses only what no step has defined."""
        kind, resource, *rest = key
        if resource.startswith((f"default/{PREFIX}copy", "default/ActiveMQ.DLQ")):
            return True
        is_of_group = kind == "subscription" and rest == [_GROUP]
        return is_of_group and self._subscription_id(resource) not in self._native_ids


async def exported_deployment(site, seed):
    """Returns the export, and the part of the catalog that it must reproduce."""
    player = CatalogPlayer(site)
    await player.rights.create_user()
    for step in model.substituted(generate(seed, _REPERTOIRE, _STEPS), "@", PREFIX):
        with suppress(BadRequest, NotFound, AlreadyExists, BackupFailed):
            await player.play(step)
        await site.catch_up()
    await site.cluster.until(lambda: not player.catalog.moving_topics(), "end of the moves")
    state = ClusterState(())
    await state.load(site.client, with_access=True)
    text = dump(state.exported()) + omission_comments(state)
    expected = {
        key: fields
        for key, fields in catalogs.comparable(player.catalog).items()
        if not (player.may_omit(key) and catalogs.is_listed(key, text))
    }
    return text, expected


def differences_of(seed):
    nodes = 3 if seed % 11 == 0 else 1

    async def main(random):
        async with empty_site(random, nodes) as site:
            text, expected = await exported_deployment(site, seed)
            drift = await Operator(site.cluster, site.client, None).drift(text, prunes=True)
        async with empty_site(random, nodes) as site:
            await Operator(site.cluster, site.client, None).apply(text)
            await site.catch_up()
            copy = catalogs.comparable(site.cluster.brokers()[0].catalog)
        return [*drift, *catalogs.differences(expected, copy)]

    with repeatable_process(seed):
        return run_simulation(main, seed, until_s=3_000)


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", [4, 22, 30, *range(31, 70)])
def test_an_export_gives_an_empty_cluster_the_same_catalog(seed):
    differences = differences_of(seed)
    assert not differences, "\n".join(differences)


def test_a_defined_subscription_that_a_group_reads_is_exported_but_not_pruned():
    topics = "topics: [{name: read}, {name: unread}, {name: joined}]\n"
    defined = "subscriptions: [{name: app, topic: read}, {name: app, topic: unread}]"

    async def main(random):
        async with empty_site(random) as site:
            operator = Operator(site.cluster, site.client, None)
            await operator.apply(topics + defined)
            before = await operator.export()
            await ShareAdmin(site.cluster, _GROUP).beat("a", "read", "joined")
            await site.client.admin.describe_subscription("joined", _GROUP)
            assert await operator.export() == before
            pruned = await operator.drift(topics + "subscriptions: []", prunes=True)
            assert pruned == {"removed subscription app of unread"}

    with repeatable_process(1):
        run_simulation(main, 1, until_s=3_000)


@as_root
async def test_a_new_topic_gets_the_policies_of_a_former_queue_only_with_a_right_on_it(root):
    await root.apply("{users: [{name: ci}], acls: [{principal: ci, actions: admin, topic: own}]}")
    ci = await root.logged_in((await root.client.security.create_token("ci")).secret)
    trial = await ci.compare("topics: [{name: own, former_queue: {name: other}}]")
    assert "PERMISSION_DENIED" in trial.problems[0]
    await ci.apply("topics: [{name: own, former_queue: {name: own, is_stream: true}}]")
    await ci.apply("topics: [{name: own, retention_ms: 1d}]")
    assert "is_stream: true" in await root.export()


def test_a_name_cannot_end_the_comment_that_lists_it():
    name = "a\nb\rc\x85d\u2028e\u2029f\x00\uffff"
    state = ClusterState(())
    state.automatic.add(Item("queue", "default", name))
    assert yaml.safe_load(omission_comments(state)) is None


if __name__ == "__main__":
    first, last = map(int, sys.argv[1:])
    for number in range(first, last + 1):
        print("seed", number, flush=True)
        test_an_export_gives_an_empty_cluster_the_same_catalog(number)
