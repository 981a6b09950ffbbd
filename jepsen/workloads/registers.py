"""What the cluster is told, and asked again: settings of topics, and positions of subscriptions. By
generated stubs, because these repeat nothing."""

from __future__ import annotations

from itertools import count

import quorumq
from jepsen.clients.stubs import Stubs
from jepsen.workloads.workload import NotDone, Workload, together
from quorumq.v1 import admin_pb2, messaging_pb2

TOPIC = "registers"
SUBSCRIPTION = "positions"
SETTING, POSITION = "setting", "position"
SETTINGS = 3  # topics, whose settings are in the log of the controller
PROCESSES = 10
WRITES = 0.4
TIMEOUT_S = 10.0
RETENTION_MS = 1_000_000_000  # far above the length of a run: no value deletes anything


class RegistersWorkload(Workload):
    """Processes read and write registers through any node. Positions are in the logs of their
    partitions."""

    actions = ("admin",)  # Topic settings are among the registers.

    async def set_up(self) -> None:
        self._values = count(1)
        self._registers = [(SETTING, number) for number in range(SETTINGS)]
        self._registers += [(POSITION, number) for number in range(self.options.partitions)]
        async with await self.cluster.connect_as_root() as client:
            await self.create_topic(client, TOPIC)
            await client.admin.create_subscription(TOPIC, SUBSCRIPTION, kind="stream")
            for number in range(SETTINGS):
                await client.admin.create_topic(f"{SETTING}-{number}")

    async def run(self) -> None:
        await together(*(self.keep_going(self._live) for _ in range(PROCESSES)))

    async def finish(self) -> None:
        """What was acknowledged is read once more, by everybody."""
        for node in self.cluster.nodes.values():
            stubs = Stubs(node.endpoint, access=self.cluster.access)
            try:
                process = self.recorder.new_process()
                for kind, number in self._registers:
                    await self._read(process, stubs, kind, number)
            finally:
                await stubs.close()

    async def _live(self) -> None:
        process = self.recorder.new_process()
        stubs = self.stubs()
        try:
            async for _ in self.pace(PROCESSES):
                kind, number = self.random.choice(self._registers)
                try:
                    if self.random.random() < WRITES:
                        await self._write(process, stubs, kind, number)
                    else:
                        await self._read(process, stubs, kind, number)
                except NotDone:
                    continue
        finally:
            await stubs.close()

    async def _write(self, process: int, stubs: Stubs, kind: str, number: int) -> None:
        register, value = f"{kind}/{number}", next(self._values)

        async def write() -> list[object]:
            if kind == SETTING:
                config = admin_pb2.TopicConfig(retention_ms=RETENTION_MS + value)
                request = admin_pb2.AlterTopicRequest(name=f"{SETTING}-{number}", config=config)
                request.allow_data_loss = True  # An estimate would need the partitions' leaders.
                await stubs.call("AlterTopic", request, timeout_s=TIMEOUT_S)
            else:
                position = messaging_pb2.CommitPosition(partition=number, metadata=str(value))
                commit = messaging_pb2.CommitRequest(
                    topic=TOPIC, subscription=SUBSCRIPTION, positions=[position]
                )
                answer = await stubs.call("Commit", commit, timeout_s=TIMEOUT_S)
                _raise_error(answer.results[0])
            return [register, value]

        await self.operate(process, "write", [register, value], write)

    async def _read(self, process: int, stubs: Stubs, kind: str, number: int) -> None:
        register = f"{kind}/{number}"

        async def read() -> list[object]:
            if kind == SETTING:
                # DescribeTopic also answers without the controller, from what the node knows.
                request = admin_pb2.AlterTopicRequest(
                    name=f"{SETTING}-{number}", config={}, validate_only=True
                )
                answer = await stubs.call("AlterTopic", request, timeout_s=TIMEOUT_S)
                config = answer.topic.config
                is_set = config.HasField("retention_ms")
                return [register, config.retention_ms - RETENTION_MS if is_set else None]
            ask = messaging_pb2.GetPositionsRequest(
                topic=TOPIC, subscription=SUBSCRIPTION, partitions=[number]
            )
            told = await stubs.call("GetPositions", ask, timeout_s=TIMEOUT_S)
            _raise_error(told.positions[0])
            metadata = told.positions[0].metadata
            return [register, int(metadata) if metadata else None]

        await self.operate(process, "read", [register, None], read)


def _raise_error(
    result: messaging_pb2.CommitResult | messaging_pb2.PartitionPosition,
) -> None:
    """Of one partition; the call itself succeeded."""
    if result.HasField("error"):
        error = result.error
        raise quorumq.QuorumqError(error.message, outcome_known=error.outcome_known)
