"""Runs Kafka Streams and Flink with exactly-once processing, and kills them and the nodes."""

from __future__ import annotations

import subprocess
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from confluent_kafka import Message, TopicPartition

from tests.kafka.confluent import ConfluentClients
from tests.kafka.java_tools import BUILD, JAVA
from tests.kafka.waiting import PATIENCE_S, until

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(900)]

PARTITIONS = 2
WORDS = 7
# A step includes the start of a JVM, and a rebalance that waits for a killed member.
STEP_S = 180


@contextmanager
def running(folder: str, main: str, log: Path, *arguments: object) -> Iterator[subprocess.Popen]:
    """Builds a program of java/src/FOLDER, starts it, and ends it with SIGKILL."""
    subprocess.run(["make", "-s", "-C", BUILD.parent, f"build/{folder}/classes"], check=True)
    classes = f"{BUILD / folder}/classes:{BUILD / folder}/jars/*"
    command = [*JAVA, "-Xmx768m", f"-Djava.io.tmpdir={log.parent}", "-cp", classes, main]
    with (
        log.open("a") as output,
        subprocess.Popen([*command, *map(str, arguments)], stdout=output, stderr=output) as process,
    ):
        try:
            yield process
        finally:
            process.kill()


class Pipeline:
    """Feeds NAME-in, and collects the committed records of NAME-out."""

    def __init__(self, kafka: ConfluentClients, name: str, value_of: Callable[[int], bytes]):
        self.sent = 0
        self.received: list[Message] = []
        self._name, self._value_of = name, value_of
        kafka.create(f"{name}-in", PARTITIONS)
        kafka.create(f"{name}-out", PARTITIONS)
        self._producer = kafka.producer(enable_idempotence=True)
        self._outputs = [TopicPartition(f"{name}-out", n, 0) for n in range(PARTITIONS)]
        self._reader = kafka.consumer(f"{name}-reader", enable_auto_commit=False)
        self._reader.assign(self._outputs)
        # The reader's own requests would wait behind its fetches.
        self._probes = [
            kafka.consumer(f"{name}-ends", isolation_level=level)
            for level in ("read_uncommitted", "read_committed")
        ]

    def run_until(self, process: subprocess.Popen, is_done: Callable[[], bool], rate=20) -> None:
        """Sends `rate` records in every round."""

        def step() -> bool:
            assert process.poll() is None, "the application has failed; see its log"
            for number in range(self.sent, self.sent + rate):
                value = self._value_of(number)
                self._producer.produce(f"{self._name}-in", value, partition=number % PARTITIONS)
            self.sent += rate
            self.received += self._reader.consume(100_000, 0.05)
            return is_done()

        until(step, patience_s=STEP_S)

    def advance(self, process: subprocess.Popen) -> None:
        """Returns when as many records have come out as have gone in so far, and some more."""
        goal = self.sent + 200
        self.run_until(process, lambda: len(self.received) >= goal)

    def await_open_transaction(self, process: subprocess.Popen) -> None:
        def ends(consumer) -> int:
            return sum(consumer.get_watermark_offsets(one, PATIENCE_S)[1] for one in self._outputs)

        self.run_until(process, lambda: ends(self._probes[0]) > ends(self._probes[1]))

    def drain(self, process: subprocess.Popen) -> None:
        assert self._producer.flush(PATIENCE_S) == 0
        self.run_until(process, lambda: len(self.received) >= self.sent, rate=0)
        assert [one.error() for one in self.received if one.error()] == []


async def test_kafka_streams_counts_exactly_through_kills(cluster, kafka, name, tmp_path) -> None:
    pipeline = Pipeline(kafka, name, lambda number: b"word-%d" % (number % WORDS))
    arguments = (cluster.kafka_bootstrap, name, tmp_path / "state")
    for node_id in cluster.nodes:
        with running("streams", "CountWords", tmp_path / "streams.log", *arguments) as application:
            pipeline.advance(application)
            cluster.kill(node_id)
            pipeline.advance(application)
            await cluster.start()
            pipeline.await_open_transaction(application)
    with running("streams", "CountWords", tmp_path / "streams.log", *arguments) as application:
        pipeline.advance(application)
        pipeline.drain(application)

    counts = defaultdict(list)
    for message in pipeline.received:
        counts[message.key()].append(int(message.value()))
    totals = {b"word-%d" % n: len(range(n, pipeline.sent, WORDS)) for n in range(WORDS)}
    assert counts == {word: list(range(1, total + 1)) for word, total in totals.items()}


@pytest.mark.parametrize("naming", ["INCREMENTING", "POOLING"])
async def test_flink_recovers_without_duplicates(cluster, kafka, name, naming, tmp_path) -> None:
    """To find the transactions of its predecessor, the sink probes ids or lists transactions."""

    def job():
        saved = sorted(checkpoints.glob("*/*/_metadata"), key=lambda path: path.stat().st_mtime)
        arguments = (cluster.kafka_bootstrap, name, naming, checkpoints, *saved[-1:])
        return running("flink", "CopyRecords", tmp_path / "flink.log", *arguments)

    pipeline, checkpoints = Pipeline(kafka, name, b"%d".__mod__), tmp_path / "checkpoints"
    with job() as first:
        pipeline.advance(first)
        pipeline.await_open_transaction(first)
    cluster.kill(1)
    with job() as second:
        pipeline.advance(second)
        pipeline.drain(second)
    assert "Restoring job" in (tmp_path / "flink.log").read_text()
    assert sorted(int(one.value()) for one in pipeline.received) == list(range(pipeline.sent))
