"""Sends any request that the Kafka server has a route for, filled in from its schema."""

import struct

from kafka.protocol import producer as transactions
from kafka.protocol.consumer import JoinGroupRequest, OffsetCommitRequest, SyncGroupRequest

from node.protocols.kafka.batches.batch_format import KafkaBatchHeader, framed
from node.protocols.kafka.names import topic_uuid
from tests.fuzz.kafka import plain_records
from tests.simulation.kafka import records
from tests.simulation.kafka.harness import WireClient
from tests.simulation.kafka.test_logins import SaslHandshakeRequest, step
from tests.simulation.rights.session import attempt

# The later requests of these need what the earlier ones have returned.
_SEQUENCES = (
    (JoinGroupRequest, JoinGroupRequest, SyncGroupRequest, OffsetCommitRequest),
    (
        transactions.InitProducerIdRequest,
        transactions.AddPartitionsToTxnRequest,
        transactions.AddOffsetsToTxnRequest,
        transactions.TxnOffsetCommitRequest,
        transactions.EndTxnRequest,
    ),
)
_FIXED = {
    **{"acks": -1, "timeout_ms": 2_000, "max_wait_ms": 100, "partition_max_bytes": 1 << 20},
    **{"num_partitions": 1, "replication_factor": -1, "count": 2, "resource_type": 2},
    **{"session_timeout_ms": 6_000, "rebalance_timeout_ms": 1_000, "protocol_type": "consumer"},
    **{"transaction_timeout_ms": 2_000, "offset": -1, "timestamp": -1, "replica_id": -1},
    **{"configuration_keys": None, "protocol_name": "range", "producer_epoch": -1},
}
_REMEMBERED = ("producer_id", "producer_epoch", "member_id", "generation_id")
_LEFT_OUT = ("assignments", "configs", "forgotten_topics_data", "states_filter", "types_filter")


def _subscription(topic):
    return struct.pack(">hih", 0, 1, len(topic)) + topic.encode() + struct.pack(">i", -1)


def _filled(schema, draw, version, known):
    values = {}
    for name, field in schema.fields.items():
        plain = name.removeprefix("v3_and_below_").removesuffix("_or_member_epoch")
        if not field.for_version_q(version) or name in _LEFT_OUT:
            continue
        if plain in known:
            values[name] = known[plain]
        elif field.is_array() and field.nullable_for_version_q(version) and draw.chance(0.3):
            values[name] = None
        elif field.is_struct_array():
            values[name] = [field.data_class(**_filled(field, draw, version, known))]
        elif (value := _value(plain, field, draw)) is not None:
            values[name] = [value] if field.is_array() else value
            if plain in ("group_id", "transactional_id"):
                known[plain] = value
    return values


def _value(name, field, draw):
    entity, kind = field._entity_type, field.type_str.removeprefix("[]")
    if entity == "topicName" or name in ("resource_name", "topic"):
        return draw.name()
    if entity in ("groupId", "transactionalId"):
        return draw.claimed(needs_right=entity == "transactionalId")
    if kind == "records":
        headers = [("reply-to", draw.reply_address().encode())] * draw.chance(0.4)
        header = KafkaBatchHeader(0, 0, 1_000, 1_000, -1, -1, -1, 1)
        return framed(0, header, plain_records([(1_000, None, b"own", headers)]))
    if kind == "uuid":
        return topic_uuid(draw.world.ids["topic_id"]) if draw.chance(0.2) else None
    if name == "metadata":
        return _subscription(draw.name())
    if kind == "bool":
        return draw.chance(0.4)
    return 0 if field.is_array() and kind == "int32" else "range" if name == "name" else None


async def _client(session):
    client = session.clients.get("kafka")
    if client is None or client.is_closed:
        client = WireClient(session.node.kafka, session.new_peer(), "shop")
        await client.call(SaslHandshakeRequest(mechanism="PLAIN"), 1)
        await step(client, f"\0shop\0{session.token}".encode())
        session.adopt("kafka", client, client.close)
    return client


async def command(session, draw):
    client, routes = await _client(session), session.node.kafka.routes
    kinds = [(route.request,) for route in routes.values() if not route.precedes_login]
    known = dict(_FIXED)
    for kind in draw.choice([*kinds, *2 * _SEQUENCES]):
        route = routes[kind.API_KEY]
        version = draw.choice([route.max_version, max(route.min_version, route.max_version - 3)])
        if kind is transactions.ProduceRequest:
            known["transactional_id"], version = None, 9
        request = kind(**_filled(kind._struct, draw, version, known))
        async with attempt(ConnectionError):
            response = await client.call(request, version)
            known |= {one: getattr(response, one) for one in _REMEMBERED if one in response.fields}


async def send(session, name, body):
    await records.produce(await _client(session), records.batch_of(body), topic=name)


async def read(session, name):
    last = session.world.machine_of(f"default/{name}").next_offset - 1
    await records.fetch(await _client(session), last, topic=name)
