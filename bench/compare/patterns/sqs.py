"""Drives ElasticMQ, or quorumq's SQS listener, through boto3.

The fixed port assumes a private network namespace.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass
from pathlib import Path
from uuid import uuid4

import boto3
from botocore.config import Config

from bench.cluster import ClusterFailed
from bench.compare.driver import NamedDriver
from bench.compare.patterns.sizes import SIZES, UNIT, Size, threaded_rate
from bench.compare.processes import spawned
from bench.compare.workloads import ComparedWorkload
from bench.usage import CpuMeter

_ELASTICMQ_PORT = 5060
_LONG_POLL_S = 20


@dataclass
class SqsDriver:
    name: str
    url: str
    cpu: CpuMeter


@asynccontextmanager
async def elasticmq(installation: Path, folder: Path) -> AsyncIterator[SqsDriver]:
    settings = {
        "node-address.host": "127.0.0.1",
        "node-address.port": _ELASTICMQ_PORT,
        "rest-sqs.bind-hostname": "127.0.0.1",
        "rest-sqs.bind-port": _ELASTICMQ_PORT,
        "rest-stats.enabled": "false",
    }
    options = [f"-D{name}={value}" for name, value in settings.items()]
    command = ["java", "-Xmx1G", *options, "-cp", f"{installation}/*", "org.elasticmq.server.Main"]
    with spawned(command, folder / "elasticmq.log", {"LANG": "C.UTF-8"}) as server:
        await server.logged(") started in ")
        url = f"http://127.0.0.1:{_ELASTICMQ_PORT}"
        yield SqsDriver(
            "ElasticMQ, one node in memory", url, CpuMeter(lambda: [server.process.pid])
        )


@dataclass
class _RoundTrip:
    name: str
    title: str
    size: Size
    unit: str = UNIT

    async def measure(self, driver: NamedDriver, seconds: float) -> float:
        assert isinstance(driver, SqsDriver)
        session = boto3.Session("bench", "bench", region_name="us-east-1")
        config = Config(max_pool_connections=self.size.clients)
        with closing(session.client("sqs", endpoint_url=driver.url, config=config)) as sqs:
            queue = sqs.create_queue(QueueName=uuid4().hex)["QueueUrl"]
            body = "x" * self.size.body_bytes

            def round_trip() -> None:
                sqs.send_message(QueueUrl=queue, MessageBody=body)
                answer = sqs.receive_message(QueueUrl=queue, WaitTimeSeconds=_LONG_POLL_S)
                if not answer.get("Messages"):
                    raise ClusterFailed(f"{driver.name}: a message did not arrive")
                receipt = answer["Messages"][0]["ReceiptHandle"]
                sqs.delete_message(QueueUrl=queue, ReceiptHandle=receipt)

            rate = await threaded_rate([round_trip] * self.size.clients, seconds, driver.cpu)
            sqs.delete_queue(QueueUrl=queue)
        return rate


def sqs_patterns() -> list[ComparedWorkload]:
    title = "SQS send, long poll and delete"
    return [
        _RoundTrip(f"round-trip{size.suffix}", f"{title}; {size.label}", size) for size in SIZES
    ]
