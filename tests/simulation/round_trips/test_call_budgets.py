"""Keeps the Python calls that one message costs each node within budgets.

Unlike timings, these counts are the same in every run. They leave out what a simulation replaces:
sockets, the peer codec, gRPC, RocksDB and clocks. `python -m bench counts` includes those.
"""

import asyncio
import os
import sys
from collections import Counter, defaultdict
from contextvars import ContextVar
from itertools import count
from pathlib import Path

import pytest

from cluster.api import Cluster
from node.protocols.amqp import methods as amqp
from node.protocols.amqp.properties import BasicProperty, join_properties
from quorumq import methods
from quorumq.v1 import messaging_pb2 as pb
from tests.simulation import packets
from tests.simulation.admin_harness import create
from tests.simulation.amqp import client as amqp_client
from tests.simulation.amqp.harness import AmqpCluster
from tests.simulation.entries.harness import group_of, leading
from tests.simulation.harness import simulated
from tests.simulation.network import NetworkFaults
from tests.simulation.protocol_servers import ProtocolNode

ROOT = Path(__file__).parents[3]
SOURCES = tuple(f"{ROOT / package}{os.sep}" for package in ("node", "cluster"))
# These call the broker's codecs on behalf of a client or the network.
OUTSIDERS = (__file__, amqp_client.__file__, packets.__file__)
MESSAGES = 100
BODY = bytes(100)

# Callbacks and tasks inherit this from the code that has scheduled them.
RUNNING_NODE = ContextVar("running_node")


class CountedNode(ProtocolNode):
    def start(self):
        RUNNING_NODE.set(self.node_id)
        super().start()


class CountedCluster(AmqpCluster):
    node_type = CountedNode


async def enter_leader(cluster):
    """Returns the leader's node, which also counts the calls that the caller causes from now on."""
    await cluster.until(lambda: cluster.leader(group_of(cluster, "t")), "leader")
    node_id, _ = leading(cluster, "t")
    RUNNING_NODE.set(node_id)
    return node_id


async def native_sender(cluster):
    await create(cluster, 1, "t", partitions=1)
    channel = cluster.clients.channel(cluster.nodes[await enter_leader(cluster)].client_endpoint)
    stream = channel.bidi_stream(methods.PRODUCE_STREAM)
    batch = {"record_count": 1, "records": {"records": [{"value": BODY}]}}

    async def send(number):
        producer = {"producer_id": 1, "epoch": 1, "base_sequence": number}
        request = pb.ProduceRequest(topic="t", partition=0, batch=batch, producer=producer)
        await stream.write(pb.ProduceStreamRequest(produce=request))
        assert not (await anext(stream)).produced.HasField("error")

    return send


async def amqp_sender(cluster):
    await (await cluster.channel()).declare("t", durable=True)
    channel = await cluster.channel(await enter_leader(cluster))
    await channel.call(amqp.ConfirmSelect())

    async def send(number):
        values = {BasicProperty.DELIVERY_MODE: b"\x02", BasicProperty.MESSAGE_ID: b"%d" % number}
        channel.publish("t", BODY, properties=join_properties(values))
        await channel.take(kind=amqp.BasicAck)

    return send


async def calls_during(work):
    """Returns the calls of each function of the broker, by node."""
    calls = defaultdict(Counter)
    skipped = None  # the frame whose calls are left out

    def note(frame, event, _argument):
        nonlocal skipped
        if event == "return" and frame is skipped:
            skipped = None
        if event != "call" or skipped:
            return
        code = frame.f_code
        if code is Cluster.receive.__code__:  # The network delivers in the sender's context.
            RUNNING_NODE.set(frame.f_locals["self"].me.node_id)
        name = code.co_qualname
        if code.co_filename == "<string>":  # the constructor of a dataclass or a named tuple
            code = frame.f_back.f_code
            name = f"{code.co_qualname}.<new>"
        if not code.co_filename.startswith(SOURCES):
            return
        if frame.f_back.f_code.co_filename in OUTSIDERS:
            skipped = frame
        else:
            calls[RUNNING_NODE.get()][code.co_filename, name] += 1

    sys.setprofile(note)
    try:
        await work
    finally:
        sys.setprofile(None)
    return calls


@pytest.mark.parametrize(
    ("sender", "leader_max", "follower_max"), [(native_sender, 237, 74), (amqp_sender, 339, 94)]
)
@simulated(
    kind=CountedCluster,
    faults=NetworkFaults.fixed_delay(0.1),
    sync_delay_s=lambda: 0.0005,
    checkpoint_entries_max=10_000,
)
async def test_a_message_stays_within_its_calls(cluster, *, sender, leader_max, follower_max):
    RUNNING_NODE.set(1)
    send = await sender(cluster)
    leader_id = RUNNING_NODE.get()
    follower_id = 3 if leader_id == 2 else 2
    numbers = count()

    async def publish(messages):
        for _ in range(messages):
            await send(next(numbers))

    await publish(1)
    await asyncio.sleep(1)
    await publish(20)
    now = asyncio.get_running_loop().time
    began = now()
    busy = await calls_during(publish(MESSAGES))
    duration_s = now() - began
    await asyncio.sleep(2 - duration_s)  # Periodic work is then in the same phase.
    idle = await calls_during(asyncio.sleep(duration_s))

    costs = {node_id: busy[node_id] - idle[node_id] for node_id in (leader_id, follower_id)}
    for node_id, functions in costs.items():
        print(f"node {node_id}, {functions.total() / MESSAGES:.1f} calls:")
        for (file, name), calls in functions.most_common():
            print(f"{calls / MESSAGES:8.2f}  function {Path(file).relative_to(ROOT)}:{name}")
    leader, follower = (functions.total() / MESSAGES for functions in costs.values())
    # The lower bounds show that the calls were counted, and ask for a budget to follow a gain.
    assert 0.8 * leader_max < leader <= leader_max
    assert 0.8 * follower_max < follower <= follower_max
