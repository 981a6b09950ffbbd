"""Mirrors continue through upgrades, and wait while their source is too old."""

from __future__ import annotations

import pytest

from cluster import features
from node.local_cluster import LocalCluster
from quorumq import Client, QuorumqError, connect
from tests.compatibility.releases import LATEST, Releases
from tests.compatibility.upgrading import SETTINGS, stop_and_upgrade, upgrade
from tests.integration.mirrors import is_promoted, until_mirror, values
from tests.integration.watching import until_none


def waits_for_upgrade(mirror) -> bool:
    return "a mirror needs quorumq 0.9.0 or later there; upgrade the source" in str(mirror)


@pytest.mark.exhaustive
async def test_a_queue_keeps_its_state_and_its_binding(release: Releases) -> None:
    """The source has no feed of changes, so the standby's release has copied it by other means."""
    async with (
        LocalCluster(1, environment=release("60ec274c").environment) as old,
        LocalCluster(1, environment=release("48456098").environment) as new,
        await connect(old.servers) as source,
        await connect(new.servers) as standby,
    ):
        await source.routing.declare_exchange("events", "fanout")
        await source.routing.declare_queue("jobs")
        await source.routing.bind("events", queue="jobs")
        queue = await source.routing.get_queue("jobs")
        for value in b"done", b"waiting":
            await source.routing.publish("events", value, dedup_id=value.decode())
        await standby.mirrors.create_mirror("dr", f"quorumq://{old.servers}")
        await until_mirror(standby, "dr", lambda one: any(p.next_offset for p in one.parts))
        (done,) = await source.pull(queue.topic, queue.subscription, wait_ms=5_000)
        await source.settle([done.receipt], "ack")

        await stop_and_upgrade(new)
        await until_mirror(standby, "dr", waits_for_upgrade)
        with pytest.raises(QuorumqError, match="upgrade the source"):
            await standby.mirrors.create_mirror("other", f"quorumq://{old.servers}", pattern="^x$")
        await source.routing.publish("events", b"last")
        await stop_and_upgrade(old)
        await until_mirror(standby, "dr", lambda one: not waits_for_upgrade(one))

        await standby.mirrors.promote_mirror("dr")
        await until_mirror(standby, "dr", is_promoted)
        for value in b"done", b"new":
            await standby.routing.publish("events", value, dedup_id=value.decode())
        pulled = await standby.pull(queue.topic, queue.subscription, 10, wait_ms=10_000)
        assert [one.record.value for one in pulled] == [b"waiting", b"last", b"new"]


async def older_version(standby: Client, feature: int) -> str:
    """Ignores the copies, which keep the machine version of their source."""
    version = (await standby.admin.get_cluster()).machine_version
    return f"version {version}" if version < feature else ""


async def test_a_standby_begins_its_undo_logs_after_a_rolling_upgrade(release: Releases) -> None:
    old = release(LATEST).environment
    async with (
        LocalCluster(1, environment=old) as east,
        LocalCluster(environment=old, settings=SETTINGS) as west,
        await connect(east.servers) as source,
        await connect(west.servers) as standby,
    ):

        async def finish_job() -> None:
            (pulled,) = await source.pull("jobs", "queue", wait_ms=5_000)
            await source.settle([pulled.receipt], "ack")
            marker = await source.send("jobs", b"later")
            await until_none(lambda: lacks(standby, marker.offset))

        await standby.admin.create_topic("load")  # `upgrade` waits for its replicas.
        await source.routing.declare_queue("jobs", placement="dedicated")
        for number in range(4):
            await source.send("jobs", b"%d" % number)
        await standby.mirrors.create_mirror("dr", f"quorumq://{east.servers}")
        for node_id in west.nodes:
            await finish_job()
            await upgrade(west, standby, node_id)
        await until_none(lambda: older_version(standby, features.UNDO_LOGS))
        await finish_job()
        east.nodes[1].kill()

        await standby.mirrors.promote_mirror("dr", force=True)
        await until_mirror(standby, "dr", is_promoted)
        (first,) = await standby.pull("jobs", "queue", wait_ms=10_000)
        assert first.record.value == b"3"


async def lacks(standby: Client, offset: int) -> str:
    status = await standby.mirrors.get_mirror("dr")
    return "" if any(part.next_offset > offset for part in status.parts) else f"offset {offset}"


async def test_what_an_earlier_release_has_mirrored_is_confined(release: Releases) -> None:
    old = release("5d78f39d").environment
    async with (
        LocalCluster(1, environment=old) as east,
        LocalCluster(environment=old, settings=SETTINGS) as west,
        await connect(east.servers) as source,
        await connect(west.servers) as standby,
    ):
        for client, queue in (source, "jobs"), (source, "gone"), (standby, "own"):
            await client.routing.declare_queue(queue)
            await client.routing.bind("amq.fanout", queue=queue)
            await client.security.create_user(f"user-{queue}")
            await client.security.create_token(f"user-{queue}")
        await source.policies.set_policy("cap", "", length_max=2)
        await source.routing.publish("amq.fanout", b"before")
        address = f"quorumq://{east.servers}"
        for name in "jobs", "gone":
            await standby.mirrors.create_mirror(
                name, address, pattern=name, include_security=name == "gone"
            )
            await until_mirror(
                standby,
                name,
                lambda one: any(p.next_offset for p in one.parts) and not one.is_copying,
            )
        await source.routing.delete_queue("gone")
        await until_mirror(standby, "gone", lambda one: one.set_aside_topics)

        await stop_and_upgrade(west)
        await until_none(lambda: older_version(standby, features.MACHINE_VERSION))
        await source.security.create_user("user-late")
        await stop_and_upgrade(east)
        await source.routing.publish("amq.fanout", b"after")
        for _ in range(5):
            await standby.routing.publish("amq.fanout", b"own")
        (aside,) = await standby.admin.list_topics(namespace="set-aside")
        assert (aside.is_inert, aside.former_names) == (True, ["default/gone"])

        async def other_users(*expected: object) -> str:
            names = {one.name for one in await standby.security.list_users()}
            return " ".join(names ^ {f"user-{one}" for one in expected})

        await source.security.delete_user("user-gone")
        await until_none(lambda: other_users("own", "jobs", "late"))
        await standby.mirrors.delete_mirror("gone", delete_topics=True)
        await until_none(lambda: other_users("own"))
        assert [one.user for one in await standby.security.list_tokens()] == ["user-own"]

        await standby.mirrors.promote_mirror("jobs")
        await until_mirror(standby, "jobs", is_promoted)
        assert await values(standby, "jobs") == [b"before", b"after"]
        assert (await standby.routing.get_queue("jobs")).policy_name == "cap"
        assert not (await standby.routing.get_queue("own")).policy_name
        assert await values(standby, "own") == [b"own"] * 5
