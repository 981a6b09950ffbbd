"""Checks the records of share groups with rights, quotas, tiering, backups and mirrors."""

import asyncio

import pytest

from tests.simulation.backup.harness import BackupScene
from tests.simulation.kafka.harness import KafkaCluster
from tests.simulation.kafka.records import TOPIC, batch_of, produce
from tests.simulation.kafka.shares import ACCEPT, GROUP, RELEASE, ShareMember
from tests.simulation.kafka.test_record_security import with_kafka_users
from tests.simulation.kafka.test_shares import FIRST, STRICT, Scene, create_queue, now
from tests.simulation.mirrors.harness import two_sites
from tests.simulation.tiering import history
from tests.simulation.tiering.history import with_history

pytestmark = pytest.mark.longer


async def secured_member(setup, user, name):
    """Returns a member with the id "a", who may use the topic "jobs"."""
    client = await user(name)
    await setup.grant(name, f"consume default/jobs {GROUP}", "produce default/jobs")
    return ShareMember(setup.cluster, client, topics=("jobs",))


@with_kafka_users(nodes=1)
async def test_rights_and_quotas_apply(setup, user):
    await setup.topic("default/jobs", GROUP)
    ada, bob = [await secured_member(setup, user, name) for name in ("ada", "bob")]
    for _ in range(7):
        await produce(ada.client, batch_of(bytes(10_000)), topic="jobs")
    assert await ada.counts(max_records=1) == {0: 1}
    await setup.quota(principal="bob", consume_bytes_per_s=10_000)
    began = now()
    # Her member id does not give him her records.
    assert [one.offset for one in await bob.collect(6, max_records=1)] == [1, 2, 3, 4, 5, 6]
    assert 3.9 < now() - began < 6
    waiting = asyncio.create_task(ada.fetch(max_wait_ms=60_000))
    await asyncio.sleep(1)
    await setup.revoke("ada", f"consume default/jobs {GROUP}")
    await produce(bob.client, batch_of(b"secret"), topic="jobs")
    assert await asyncio.wait_for(waiting, 3) == []
    assert ada.errors == {("jobs", 0): "TOPIC_AUTHORIZATION_FAILED"}
    assert await ada.acknowledge((0, 0, ACCEPT)) == "TOPIC_AUTHORIZATION_FAILED"


@with_history(kind=KafkaCluster)
async def test_offloaded_records_are_acquired_once_the_store_answers(cluster, client):
    await create_queue(client)
    await history.send(client, range(15), TOPIC, partition=0)
    await history.offload(cluster, TOPIC)
    await history.restart(cluster)
    member, cluster.remote.is_down = ShareMember(cluster, cluster.connect()), True
    async with asyncio.timeout(60):
        while member.errors != {FIRST: "KAFKA_STORAGE_ERROR"}:
            assert await member.fetch() == []
    cluster.remote.is_down = False
    found = [(int(one.value), one.delivery_count) for one in await member.collect(15)]
    assert found == [(number, 1) for number in range(15)]


@pytest.mark.parametrize("copy", ["backup", "mirror"])
@two_sites(nodes=1, kind=KafkaCluster)
async def test_a_copy_has_the_unsettled_records(source, target, *, copy):
    a, _ = await Scene(source.cluster, source.client).filled(4)
    await a.fetch(max_records=3, **STRICT)
    assert await a.acknowledge((0, 1, RELEASE, ACCEPT)) == "NONE"
    heir = Scene(target.cluster, target.client).member()
    if copy == "backup":
        scene = BackupScene(source.cluster, source.client)
        await scene.create()
        await scene.restore(target.client)
    else:
        await target.mirror()
        await target.caught_up()
        assert (await heir.fetch(), heir.errors) == ([], {FIRST: "POLICY_VIOLATION"})
        await target.promote()
    found = sorted(await heir.collect(3))
    assert ([one.offset for one in found], found[0].delivery_count) == ([0, 2, 3], 2)
    assert await heir.fetch() == []
