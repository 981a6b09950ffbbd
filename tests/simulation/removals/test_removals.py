"""No protected message is removed, and what is removed equals what was announced.

REMOVAL_ROWS=REGEX runs only the rows whose labels match, such as `redis xtrim`. A fault names its
row by that label, and the messages by their offsets.
"""

import asyncio
import os
import re
from functools import partial, reduce
from itertools import cycle, product
from operator import or_

import pytest

from node.server.http_port import HttpPort
from tests.conformance.delivery_backends import ClusterBackend
from tests.simulation.api.declared import declared
from tests.simulation.harness import simulated
from tests.simulation.management.harness import Caller
from tests.simulation.matrix.clients import Clients
from tests.simulation.protocol_servers import NO_PORT, server_parts
from tests.simulation.removals import activemq, aws, kafka, mqtt, native, rabbitmq, redis, settings
from tests.simulation.removals.scenes import Condition
from tests.simulation.removals.trial import EFFECT_S, Trial, label_of
from tests.simulation.whole import small_disks
from tests.simulation.whole.environment import WholeCluster, repeatable_process

pytestmark = pytest.mark.longer

TABLES = (
    *(native.GRPC, native.HTTP, settings.SETTINGS, settings.POLICIES),
    *(rabbitmq.AMQP, rabbitmq.AMQP10, rabbitmq.MANAGEMENT, activemq.OPENWIRE, activemq.STOMP),
    *(kafka.KAFKA, aws.SQS, aws.SNS, redis.REDIS, mqtt.MQTT),
)

_EVERY_TABLE = pytest.mark.parametrize("table", TABLES, ids=lambda table: table.name)
_NONE = Condition(0)
_IN_CI = (
    Condition.PROTECTED | Condition.KEPT_LETTERS | Condition.PAUSED,
    Condition.KEPT_LETTERS | Condition.FULL_DISK | Condition.DELAYED,
)


def _mixes():
    """Returns every mix of the main conditions. The two others take turns."""
    protections = _NONE, Condition.PROTECTED, Condition.PROTECTED_BY_POLICY
    others = Condition.KEPT_LETTERS, Condition.PAUSED, Condition.FULL_DISK
    details = cycle((_NONE, Condition.DEDICATED, Condition.DELAYED))
    mixes = product(protections, *((_NONE, one) for one in others))
    return [reduce(or_, mix, next(details)) for mix in mixes]


def _name(conditions):
    return "-".join(one.name.lower() for one in conditions) or "plain"


@simulated(kind=WholeCluster, nodes=1, prepare=small_disks.install, until_s=600).extend
async def with_clients(cluster):
    clients = Clients(cluster)
    await clients.open()
    node = cluster.nodes[1]
    clients.http = Caller(HttpPort(server_parts(node, node.broker), NO_PORT))
    await clients.http.server._runner.setup()
    with repeatable_process(0):
        async with await ClusterBackend(cluster).connect() as clients.native:
            yield clients
    await clients.http.server.close(grace_s=0.0)


@with_clients
async def test_every_call_and_setting_has_a_row_or_a_reason(clients):
    for table in TABLES:
        covered = {name for row in table.rows for name in row.covers.split()}
        harmless = {name for names in table.harmless.values() for name in names.split()}
        assert covered | harmless == set(table.offered(clients)), table.name
        assert not covered & harmless, table.name


async def _leave_free(cluster, size):
    for disk in cluster.small_disks.values():
        disk.leave_free(size)
    await asyncio.sleep(2)


async def _fill_disk(clients):
    """Leaves no reserve, so that not even an empty queue accepts a message."""
    await _leave_free(clients.cluster, small_disks.FREE_BYTES_MIN // 8)
    empty = await declared(clients.cluster, "empty")
    assert await empty.publish(b"refused") == ["DISK_FULL"]


async def _play(clients, table, cases, conditions):
    """Takes all scenes through each step together, and returns their faults."""
    trials = [Trial(table, *case, clients, f"row{n}", conditions) for n, case in enumerate(cases)]

    async def each(step, apart_s=0):
        await asyncio.gather(*(one.attempt(step, n * apart_s) for n, one in enumerate(trials)))

    await each(Trial.set_up)
    if Condition.PROTECTED_BY_POLICY in conditions:
        for namespace in sorted({trial.scene.namespace for trial in trials}):
            await clients.native.policies.set_policy(
                "guard", r"row\d+$", namespace=namespace, protected=True
            )
    await asyncio.sleep(table.age_s)
    if Condition.FULL_DISK in conditions:
        await _fill_disk(clients)
    await each(Trial.call, apart_s=0.05)  # Changes of policies that overlap repeat their estimates.
    await asyncio.sleep(EFFECT_S)
    await each(Trial.consume)
    if Condition.FULL_DISK in conditions:
        await _leave_free(clients.cluster, 1 << 40)
    await each(Trial.consume_rest)
    await each(Trial.inspect)
    return [f"{trial.label}: {fault}" for trial in trials for fault in trial.faults()]


def _check(table, cases, conditions):
    wanted = os.getenv("REMOVAL_ROWS", "")
    cases = [case for case in cases if re.search(wanted, label_of(table, *case))]
    clusters = [[(row, kind)] for row, kind in cases if row.needs_own_cluster]
    clusters.append([(row, kind) for row, kind in cases if not row.needs_own_cluster])
    faults = []
    for some in filter(None, clusters):
        faults += with_clients.run(partial(_play, table=table, cases=some, conditions=conditions))
    if faults:
        pytest.fail("\n".join(faults), pytrace=False)


@pytest.mark.parametrize("conditions", _IN_CI, ids=_name)
@_EVERY_TABLE
def test_each_row_on_its_first_scene(table, conditions):
    _check(table, [(row, row.on[0]) for row in table.rows], conditions)


@pytest.mark.exhaustive
@pytest.mark.parametrize("conditions", _mixes(), ids=_name)
@_EVERY_TABLE
def test_each_row_on_all_its_scenes(table, conditions):
    _check(table, [(row, kind) for row in table.rows for kind in row.on], conditions)
