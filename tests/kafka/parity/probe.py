"""Has the requests that scenarios share, and reduces responses to comparable values."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

from kafka.errors import for_code

from tests.kafka.parity.batches import records_in
from tests.kafka.waiting import until
from tests.kafka.wire import ConnectionClosedByBroker, WireConnection

# A scenario yields pairs of a label and what it observed.
Observations = Iterator[tuple[str, object]]
EARLIEST, LATEST = -2, -1


def error(code: int) -> str:
    return "NONE" if code == 0 else for_code(code).message


class BrokerProbe:
    """Talks to one broker. `name` is the name of the scenario's topic and of its group."""

    def __init__(self, address: str, name: str, stack: ExitStack) -> None:
        self.address, self.name, self._stack = address, name, stack
        self.connection = self.connect()

    def connect(self, address: str = "") -> WireConnection:
        return self._stack.enter_context(WireConnection(address or self.address))

    def call(self, api: str, version: int, **fields: Any) -> Any:
        return self.connection.call(api, version, **fields)

    def try_create(self, name: str, partitions: int = 1, replicas: int = -1, **fields: Any) -> Any:
        configs = fields.pop("configs", {})
        topic = {
            "name": name,
            "num_partitions": partitions,
            "replication_factor": replicas,
            "assignments": fields.pop("assignments", []),
            "configs": [{"name": key, "value": value} for key, value in configs.items()],
        }
        return self.call("CreateTopics", 5, topics=[topic], timeout_ms=30_000, **fields).topics[0]

    def create(self, partitions: int = 1, configs: dict[str, str] | None = None) -> None:
        """Creates the scenario's topic, and connects to the leader of its first partition."""
        created = self.try_create(
            self.name, partitions, configs={"retention.ms": "-1", **(configs or {})}
        )
        assert created.error_code == 0, created
        self.wait_for_partitions(partitions)

    def wait_for_partitions(self, count: int) -> None:
        def has_leaders(response: Any) -> bool:
            return sum(p.leader_id >= 0 for p in response.topics[0].partitions) == count

        response = until(lambda: self.metadata(self.name), has_leaders)
        leader = min(response.topics[0].partitions, key=lambda p: p.partition_index).leader_id
        (broker,) = (broker for broker in response.brokers if broker.node_id == leader)
        self.address = f"{broker.host}:{broker.port}"
        self.connection = self.connect()
        for partition in range(count):
            until(lambda p=partition: self.offset(LATEST, partition=p)[0] == "NONE")

    def metadata(self, *names: str, version: int = 12, create: bool = False) -> Any:
        topics = [{"name": name} for name in names]
        return self.call("Metadata", version, topics=topics, allow_auto_topic_creation=create)

    def produce_fields(self, records: bytes | None, **options: Any) -> dict[str, Any]:
        data = [{"index": options.get("partition", 0), "records": records}]
        topics = [{"name": options.get("topic", self.name), "partition_data": data}]
        return {"acks": options.get("acks", -1), "timeout_ms": 30_000, "topic_data": topics}

    def produce(self, records: bytes | None, version: int = 9, **options: Any) -> object:
        """Returns the first offset, or the error."""
        try:
            response = self.call("Produce", version, **self.produce_fields(records, **options))
        except ConnectionClosedByBroker:
            self.connection = self.connect()
            return "connection closed"
        return produced(response)

    def fetch_fields(self, offset: int, **options: Any) -> dict[str, Any]:
        partition = {
            "partition": options.pop("partition", 0),
            "fetch_offset": offset,
            "partition_max_bytes": options.pop("partition_max_bytes", 2**20),
        }
        topics = [{"topic": options.pop("topic", self.name), "partitions": [partition]}]
        return {"max_wait_ms": 0, "min_bytes": 1, "topics": topics, **options}

    def fetch(self, offset: int, version: int = 12, **options: Any) -> Any:
        """Returns the response for the partition. It waits if records are due."""
        response = self.call("Fetch", version, **self.fetch_fields(offset, **options))
        return response.responses[0].partitions[0]

    def read(self, offset: int, count: int, **options: Any) -> list[Any]:
        """Fetches until it has `count` records, since a broker may return any prefix."""
        records: list[Any] = []
        while len(records) < count:
            response = self.fetch(offset, max_wait_ms=30_000, **options)
            found = records_in(response.records, offset)
            assert found, response
            records += found
            offset = found[-1].offset + 1
        return records

    def offset(self, time_ms: int, version: int = 6, **options: Any) -> tuple[str, int, int]:
        """Returns the error, the offset and the time."""
        partition = {"partition_index": options.pop("partition", 0), "timestamp": time_ms}
        topics = [{"name": options.pop("topic", self.name), "partitions": [partition]}]
        response = self.call("ListOffsets", version, replica_id=-1, topics=topics, **options)
        found = response.topics[0].partitions[0]
        return error(found.error_code), found.offset, found.timestamp

    def delete_records(self, offset: int, partition: int = 0, topic: str = "") -> tuple[str, int]:
        partitions = [{"partition_index": partition, "offset": offset}]
        topics = [{"name": topic or self.name, "partitions": partitions}]
        response = self.call("DeleteRecords", 2, topics=topics, timeout_ms=30_000)
        found = response.topics[0].partitions[0]
        return error(found.error_code), found.low_watermark

    def new_producer(self) -> tuple[int, int]:
        fields = {"transactional_id": None, "transaction_timeout_ms": 60_000}
        response = until(
            lambda: self.call("InitProducerId", 4, **fields), lambda r: r.error_code == 0
        )
        return response.producer_id, response.producer_epoch


def produced(response: Any) -> object:
    result = response.responses[0].partition_responses[0]
    return error(result.error_code) if result.error_code else result.base_offset
