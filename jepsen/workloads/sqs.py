"""Sends, receives and deletes messages of FIFO and standard queues through boto3."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count
from random import Random
from typing import Any

from jepsen.clients.sqs import SqsIndeterminate, SqsNodes, SqsRejected
from jepsen.cluster import TestedCluster
from jepsen.hosts import address_of
from jepsen.recorder import Recorder
from jepsen.security import USER
from jepsen.workloads.workload import ProcessEnded, Workload, WorkloadOptions, together

QUEUES = ("first.fifo", "second.fifo", "standard")
PORT = 9324
SENDERS, RECEIVERS = 3, 4  # of each queue
GROUPS = 3  # of each sender
BATCH_MAX = 4
SEND_SHARE = 0.1  # of the rate; the receivers must keep up
VISIBILITY_S = 2
ABANDONED, RELEASED = 0.02, 0.04  # of the receives
RETRY_S = 0.1
DRAIN_S = 120.0
_COUNTS = [f"ApproximateNumberOfMessages{state}" for state in ("", "NotVisible", "Delayed")]


class _Process:
    """Records the operations of one client, which gets a new number after an indeterminate one."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._number = recorder.new_process()

    async def operate(
        self, function: str, value: dict[str, Any], work: Callable[[], Awaitable[dict[str, Any]]]
    ) -> bool:
        """Returns whether the operation succeeded. The result of `work` is added to `value`."""
        self._recorder.write(self._number, "invoke", function, value)
        try:
            result = await work()
        except SqsRejected as error:
            self._recorder.write(self._number, "fail", function, value, str(error))
        except SqsIndeterminate as error:
            self._recorder.write(self._number, "info", function, value, str(error))
            self._number = self._recorder.new_process()
        else:
            self._recorder.write(self._number, "ok", function, value | result)
            return True
        await asyncio.sleep(RETRY_S)
        return False


class SqsWorkload(Workload):
    """Each request goes to a random node, so most receipts are used on another node than the one
    that issued them. Senders to FIFO queues repeat a batch until it is acknowledged."""

    actions = ("admin",)  # The clients create their queues.
    client = "boto3"
    milestones = frozenset(QUEUES)  # Messages have been deleted from each.

    def __init__(
        self, cluster: TestedCluster, recorder: Recorder, random: Random, options: WorkloadOptions
    ) -> None:
        super().__init__(cluster, recorder, random, options)
        self._values = count()
        self._urls: dict[str, str] = {}
        for node_id, node in cluster.nodes.items():
            node.settings["sqs_listen"] = f"{address_of(node_id)}:{PORT}"

    async def set_up(self) -> None:
        addresses = [node.settings["sqs_listen"] for node in self.cluster.nodes.values()]
        if (ca_file := self.cluster.access.ca_file) is None:
            self._nodes = SqsNodes([f"http://{address}" for address in addresses], self.random)
        else:
            async with await self.cluster.connect_as_root() as client:
                key = await client.security.create_token(USER, access_key=True)
            self._nodes = SqsNodes(
                [f"https://{address}" for address in addresses],
                self.random,
                access_key=(key.token.token_id, key.secret),
                ca_file=str(ca_file),
            )
        async with asyncio.timeout(DRAIN_S):
            for queue in QUEUES:
                await self._create(queue)

    async def run(self) -> None:
        await together(
            *(self._keep_sending(queue, n) for queue in QUEUES for n in range(SENDERS)),
            *(self._keep_receiving(queue) for queue in QUEUES for _ in range(RECEIVERS)),
        )

    async def finish(self) -> None:
        async def drain() -> list[int]:
            async with asyncio.timeout(DRAIN_S):
                await together(*(self._drain(queue) for queue in QUEUES for _ in range(RECEIVERS)))
            return []

        with suppress(ProcessEnded):  # The history records it.
            await self.operate(self.recorder.new_process(), "drain", None, drain)
        self._nodes.close()

    async def _create(self, queue: str) -> None:
        attributes = {"FifoQueue": "true"} if queue.endswith(".fifo") else {}
        while queue not in self._urls:
            try:
                created = await self._nodes.call(
                    "create_queue", QueueName=queue, Attributes=attributes
                )
                self._urls[queue] = created["QueueUrl"]
            except SqsIndeterminate:  # A new cluster has yet to agree on its machine version.
                await asyncio.sleep(RETRY_S)

    async def _keep_sending(self, queue: str, sender: int) -> None:
        process = _Process(self.recorder)
        async for _ in self.pace(round(len(QUEUES) * SENDERS / SEND_SHARE)):
            values = [next(self._values) for _ in range(self.random.randint(1, BATCH_MAX))]
            if not queue.endswith(".fifo"):
                await self._send(process, queue, None, values)
                continue
            group = f"{sender}-{self.random.randrange(GROUPS)}"
            while values and not self.stopping:
                stored = await self._send(process, queue, group, values)
                values = [value for value in values if value not in stored]

    async def _send(
        self, process: _Process, queue: str, group: str | None, values: list[int]
    ) -> list[int]:
        """Returns the values that were acknowledged."""
        entries = [{"Id": str(value), "MessageBody": str(value)} for value in values]
        if group is not None:
            for entry in entries:
                entry |= {"MessageGroupId": group, "MessageDeduplicationId": entry["Id"]}
        stored: list[int] = []

        async def send() -> dict[str, Any]:
            stored.extend(await self._batch("send_message_batch", queue, entries))
            return {"values": stored}

        await process.operate("sqs-send", {"queue": queue, "group": group, "values": values}, send)
        return stored

    async def _keep_receiving(self, queue: str) -> None:
        process = _Process(self.recorder)
        while not self.stopping:
            receipts = list((await self._receive(process, queue)).items())
            draw = self.random.random()
            # A worker that gives up has processed the messages before the one it failed on.
            gives_up = receipts and draw < ABANDONED + RELEASED
            done = self.random.randrange(len(receipts)) if gives_up else len(receipts)
            is_deleted = await self._settle(process, "sqs-delete", queue, dict(receipts[:done]))
            if is_deleted and done:
                self.achieved.add(queue)
            if is_deleted and draw < RELEASED:
                await self._settle(process, "sqs-release", queue, dict(receipts[done:]))

    async def _receive(self, process: _Process, queue: str) -> dict[int, str]:
        """Returns the receipt handles by value, in the order of delivery."""
        receipts: dict[int, str] = {}

        async def receive() -> dict[str, Any]:
            response = await self._nodes.call(
                "receive_message",
                QueueUrl=self._urls[queue],
                MaxNumberOfMessages=self.random.choice((1, 10, 10, 10)),
                WaitTimeSeconds=1,
                VisibilityTimeout=VISIBILITY_S,
                MessageSystemAttributeNames=["SequenceNumber"],
            )
            messages = []
            for message in response.get("Messages", ()):
                value = int(message["Body"])
                receipts[value] = message["ReceiptHandle"]
                copy = message.get("Attributes", {}).get("SequenceNumber", message["MessageId"])
                messages.append([value, copy])
            return {"messages": messages}

        await process.operate(
            "sqs-receive", {"queue": queue, "visibility_s": VISIBILITY_S}, receive
        )
        return receipts

    async def _settle(
        self, process: _Process, function: str, queue: str, receipts: dict[int, str]
    ) -> bool:
        """Deletes or releases messages. Returns whether the node answered."""
        is_release = function == "sqs-release"
        operation = "change_message_visibility_batch" if is_release else "delete_message_batch"
        more = {"VisibilityTimeout": 0} if is_release else {}
        entries = [{"Id": str(v), "ReceiptHandle": r, **more} for v, r in receipts.items()]

        async def settle() -> dict[str, Any]:
            return {"values": await self._batch(operation, queue, entries)}

        asked = {"queue": queue, "values": list(receipts)}
        return not receipts or await process.operate(function, asked, settle)

    async def _batch(self, operation: str, queue: str, entries: list[dict[str, Any]]) -> list[int]:
        """Returns the values of the entries that succeeded."""
        response = await self._nodes.call(operation, QueueUrl=self._urls[queue], Entries=entries)
        succeeded = [int(entry["Id"]) for entry in response.get("Successful", ())]
        if not succeeded and not response["Failed"][0]["SenderFault"]:
            raise SqsIndeterminate(str(response["Failed"][0]))
        return succeeded

    async def _drain(self, queue: str) -> None:
        process = _Process(self.recorder)
        while True:
            if receipts := await self._receive(process, queue):
                await self._settle(process, "sqs-delete", queue, receipts)
                continue
            with suppress(SqsIndeterminate):
                response = await self._nodes.call(
                    "get_queue_attributes", QueueUrl=self._urls[queue], AttributeNames=_COUNTS
                )
                if all(response["Attributes"][name] == "0" for name in _COUNTS):
                    return
