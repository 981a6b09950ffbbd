"""Prunes with and without a confirmation, and under a mirror."""

import pytest

from node.definitions.errors import DefinitionsRefused
from node.definitions.source import DefinitionsSource
from tests.simulation.definitions.harness import Operator, as_root
from tests.simulation.mirrors.harness import two_sites

# Maps a file to the section from which it is pruned.
FILES = {
    "topics: [{name: jobs}]": "topics",
    "queues: [{name: jobs}]": "queues",
    "{topics: [{name: jobs}], subscriptions: [{name: work, topic: jobs}]}": "subscriptions",
    "mappings: [{topic_filter: a, exchange: amq.topic}]": "mappings",
    "users: [{name: device}]": "users",
}

pytestmark = pytest.mark.longer


def operator(site):
    return Operator(site.cluster, site.client, None)


def pruning_of(section):
    empty = f"{{namespaces: default, {section}: []}}"
    return DefinitionsSource.parse(empty.encode(), "file", prunes=True)


@as_root
async def test_what_can_still_receive_a_message_is_not_removed_without_a_confirmation(root):
    for text, section in FILES.items():
        await root.apply(text)
        pruning = pruning_of(section)
        with pytest.raises(DefinitionsRefused):
            await pruning.apply_without_loss(root.client)
        assert await root.drift(text) == set()
        trial = await pruning.compare(root.client)
        assert trial.empty_removals
        assert (await pruning.apply(root.client, trial)).problems == []
        assert await root.drift(text)


@as_root
async def test_what_holds_no_messages_is_removed_without_a_confirmation(root):
    await root.apply("exchanges: [{name: events, type: topic}]")
    await root.apply("mappings: [{topic_filter: a, exchange: events, direction: in}]")
    for section in ("mappings", "exchanges"):
        await pruning_of(section).apply_without_loss(root.client)
    assert "events" not in await root.export()


@two_sites(nodes=1)
async def test_a_standby_follows_the_pruning_of_its_source_and_refuses_its_own(source, standby):
    kept = "{queues: [{name: kept}], exchanges: [{name: events, type: topic}]}"
    nothing = "{namespaces: default, queues: [], exchanges: []}"
    await operator(source).apply(kept)
    await operator(source).apply("queues: [{name: old}]")
    await source.client.send("kept", b"job")
    await standby.mirror()
    await standby.caught_up()
    pruning = DefinitionsSource.parse(nothing.encode(), "file", prunes=True)
    with pytest.raises(DefinitionsRefused):
        await pruning.apply_without_loss(standby.client)
    assert "while a mirror" in (await pruning.compare(standby.client)).problems[0]

    assert await operator(source).apply(kept, prunes=True) == {"removed queue old"}
    await standby.caught_up()
    await standby.promote()
    assert await operator(standby).drift(kept, prunes=True) == set()
    assert await standby.drain("kept") == [b"job"]
    removed = await operator(standby).apply(nothing, prunes=True)
    assert removed == {"removed queue kept", "removed exchange events"}
