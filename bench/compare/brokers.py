"""Starts the brokers of a comparison and creates their drivers.

Some drivers are imported late, so that they use the client libraries in the cache.
"""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from bench.cluster import LaunchedCluster, checkout_environment
from bench.compare.activemq_driver import jms_drivers
from bench.compare.amqp_driver import AmqpDriver, QuorumqAmqpNodes, rabbitmq_nodes
from bench.compare.driver import NODES, NamedDriver
from bench.compare.floor_driver import floor_cluster
from bench.compare.install import (
    ACTIVEMQ_PROTOCOL,
    AMQP_PROTOCOL,
    FLOOR,
    KAFKA_PROTOCOL,
    MANAGEMENT_PATTERNS,
    MIRROR_MAKER,
    MQTT_PROTOCOL,
    PEERS,
    REDIS_PROTOCOL,
    SET_UP_LIKE,
    SQS_PATTERNS,
    STEADY_COMPARISONS,
    amqp_client_program,
    broker_folder,
    client_folder,
    mirror_maker_folder,
)
from bench.compare.kafka_cluster import kafka_cluster
from bench.compare.listener_nodes import ListenerNodes
from bench.compare.mqtt_driver import mqtt_drivers
from bench.compare.native_driver import QuorumqDriver
from bench.compare.patterns.management import ManagementDriver, managed_rabbitmq
from bench.compare.patterns.sqs import SqsDriver, elasticmq
from bench.compare.rabbitmq_cluster import rabbitmq_cluster, rabbitmq_pids
from bench.compare.redis_driver import ListenerDriver, replicated_redis
from bench.compare.steady_driver import steady_peer, steady_quorumq
from bench.run import measured_commit
from bench.usage import CpuMeter

# These comparisons create quorumq's driver together with the peer's, so they cannot omit the peer.
NEEDS_PEER = (ACTIVEMQ_PROTOCOL, MQTT_PROTOCOL, MIRROR_MAKER)


@asynccontextmanager
async def compared_drivers(
    peer: str, cache: Path, checkout: Path | None
) -> AsyncIterator[list[NamedDriver]]:
    """Yields the drivers, quorumq's first. The nodes of `checkout` replace those of the peer."""
    peer = SET_UP_LIKE.get(peer, peer)
    if peer in PEERS:
        sys.path.insert(0, str(client_folder(peer, cache)))
    with TemporaryDirectory(prefix=f"bench-{peer}-") as folder:
        if peer in NEEDS_PEER:
            async with _joint_drivers(peer, cache, Path(folder)) as drivers:
                yield drivers
            return
        async with _quorumq_driver(peer, cache, {}) as ours:
            if checkout:
                async with _quorumq_driver(peer, cache, checkout_environment(checkout)) as other:
                    other.name = checkout_name(checkout)
                    yield [ours, other]
            else:
                async with _peer_drivers(peer, cache, Path(folder)) as theirs:
                    yield [ours, *theirs]


def checkout_name(checkout: Path) -> str:
    return f"quorumq {measured_commit(checkout) or checkout.name}"


def _cluster(peer: str, environment: Mapping[str, str]) -> LaunchedCluster:
    return LaunchedCluster(
        nodes=NODES,
        kafka=peer == KAFKA_PROTOCOL,
        amqp=peer in (AMQP_PROTOCOL, MANAGEMENT_PATTERNS),
        http=peer == MANAGEMENT_PATTERNS,
        sqs=peer == SQS_PATTERNS,
        redis=peer == REDIS_PROTOCOL,
        activemq=peer == ACTIVEMQ_PROTOCOL,
        mqtt=peer == MQTT_PROTOCOL,
        environment=environment,
    )


@asynccontextmanager
async def _quorumq_driver(
    peer: str, cache: Path, environment: Mapping[str, str]
) -> AsyncIterator[NamedDriver]:
    if peer in STEADY_COMPARISONS:
        yield steady_quorumq(peer, cache, environment)
        return
    async with _cluster(peer, environment) as cluster:
        if peer == KAFKA_PROTOCOL:
            from bench.compare.kafka_driver import KafkaDriver

            yield KafkaDriver(ListenerNodes(cluster), fsync=None)
        elif peer == AMQP_PROTOCOL:
            yield AmqpDriver(amqp_client_program(cache), QuorumqAmqpNodes(cluster))
        elif peer == REDIS_PROTOCOL:
            yield ListenerDriver(cluster)
        elif peer == SQS_PATTERNS:
            yield SqsDriver("quorumq", cluster.sqs_urls[1], CpuMeter(cluster.pids.values))
        elif peer == MANAGEMENT_PATTERNS:
            urls = cluster.http_urls[1], f"http://{cluster.metrics[1]}"
            yield ManagementDriver("quorumq", *urls, CpuMeter(cluster.pids.values))
        else:
            yield QuorumqDriver(cluster, subscribed=peer != FLOOR)


@asynccontextmanager
async def _peer_drivers(peer: str, cache: Path, folder: Path) -> AsyncIterator[list[NamedDriver]]:
    if peer in STEADY_COMPARISONS:
        yield [steady_peer(peer, cache)]
    elif peer == FLOOR:
        async with floor_cluster(folder) as floor:
            yield [floor]
    elif peer == REDIS_PROTOCOL:
        async with replicated_redis(cache, folder) as redis:
            yield [redis]
    elif peer == AMQP_PROTOCOL:
        async with rabbitmq_nodes(broker_folder(peer, cache), folder) as nodes:
            yield [AmqpDriver(amqp_client_program(cache), nodes)]
    elif peer == SQS_PATTERNS:
        async with elasticmq(broker_folder(peer, cache), folder) as sqs:
            yield [sqs]
    elif peer == MANAGEMENT_PATTERNS:
        async with managed_rabbitmq(broker_folder(peer, cache), folder) as managed:
            yield [managed]
    elif peer == "rabbitmq":
        from bench.compare.rabbitmq_driver import RabbitmqDriver

        async with rabbitmq_cluster(broker_folder(peer, cache), folder) as port:
            yield [RabbitmqDriver(port, CpuMeter(rabbitmq_pids(folder).values))]
    else:
        from bench.compare.kafka_driver import KafkaDriver

        settings = [True] if peer == KAFKA_PROTOCOL else [False, True]
        async with kafka_cluster(broker_folder(peer, cache), folder) as kafka:
            yield [KafkaDriver(kafka, fsync=fsync) for fsync in settings]


@asynccontextmanager
async def _joint_drivers(peer: str, cache: Path, folder: Path) -> AsyncIterator[list[NamedDriver]]:
    async with _cluster(peer, {}) as cluster:
        if peer == ACTIVEMQ_PROTOCOL:
            async with jms_drivers(cluster, cache, folder) as drivers:
                yield [*drivers]
        elif peer == MQTT_PROTOCOL:
            async with mqtt_drivers(cluster, cache, folder) as brokers:
                yield [*brokers]
        else:
            from bench.compare.kafka_copy import Mirror, MirrorMaker

            jars = mirror_maker_folder(cache)
            async with kafka_cluster(broker_folder(peer, cache), folder) as kafka:
                ours = Mirror("quorumq", kafka.bootstrap, cluster.servers)
                yield [ours, MirrorMaker("MirrorMaker 2", kafka.bootstrap, jars, folder)]
