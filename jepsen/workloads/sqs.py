"""Sends, receives and deletes messages of FIFO and standard queues through boto3, and publishes
to SNS topics that feed the same queues."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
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
# The first subscriber of a topic gets envelopes, and the second raw messages.
TOPICS = {"events.fifo": ("first.fifo", "second.fifo"), "news": ("standard",)}
DESTINATIONS = (*QUEUES, *TOPICS)
PORT = 9324
SENDERS, RECEIVERS = 3, 4  # of each destination, and of each queue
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
    that issued them. Senders to FIFO queues and topics repeat a batch until it is
    acknowledged."""

    actions = ("admin",)  # The clients create their queues.
    client = "boto3"
    milestones = frozenset(DESTINATIONS)  # A queue has had deletions, and a topic publishes.

    def __init__(
        self, cluster: TestedCluster, recorder: Recorder, random: Random, options: WorkloadOptions
    ) -> None:
        super().__init__(cluster, recorder, random, options)
        self._values = count()
        self._urls: dict[str, str] = {}
        self._topic_arns: dict[str, str] = {}
        for node_id, node in cluster.nodes.items():
            node.settings["sqs_listen"] = f"{address_of(node_id)}:{PORT}"

    async def set_up(self) -> None:
        addresses = [node.settings["sqs_listen"] for node in self.cluster.nodes.values()]
        if (ca_file := self.cluster.access.ca_file) is None:
            connect = partial(SqsNodes, [f"http://{address}" for address in addresses], self.random)
        else:
            async with await self.cluster.connect_as_root() as client:
                key = await client.security.create_token(USER, access_key=True)
            connect = partial(
                SqsNodes,
                [f"https://{address}" for address in addresses],
                self.random,
                access_key=(key.token.token_id, key.secret),
                ca_file=str(ca_file),
            )
        self._nodes = connect()
        self._sns = connect(service="sns")
        async with asyncio.timeout(DRAIN_S):
            for queue in QUEUES:
                await self._create_queue(queue)
            for topic in TOPICS:
                await self._create_topic(topic)

    async def run(self) -> None:
        await together(
            *(self._keep_sending(name, n) for name in DESTINATIONS for n in range(SENDERS)),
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
        self._sns.close()

    async def _create_queue(self, queue: str) -> None:
        attributes = {"FifoQueue": "true"} if queue.endswith(".fifo") else {}
        created = await _persist(
            self._nodes, "create_queue", QueueName=queue, Attributes=attributes
        )
        self._urls[queue] = created["QueueUrl"]

    async def _create_topic(self, topic: str) -> None:
        attributes = {"FifoTopic": "true"} if topic.endswith(".fifo") else {}
        created = await _persist(self._sns, "create_topic", Name=topic, Attributes=attributes)
        self._topic_arns[topic] = created["TopicArn"]
        for position, queue in enumerate(TOPICS[topic]):
            found = await _persist(
                self._nodes,
                "get_queue_attributes",
                QueueUrl=self._urls[queue],
                AttributeNames=["QueueArn"],
            )
            await _persist(
                self._sns,
                "subscribe",
                TopicArn=created["TopicArn"],
                Protocol="sqs",
                Endpoint=found["Attributes"]["QueueArn"],
                Attributes={"RawMessageDelivery": "true" if position else "false"},
            )

    async def _keep_sending(self, destination: str, sender: int) -> None:
        process = _Process(self.recorder)
        async for _ in self.pace(round(len(DESTINATIONS) * SENDERS / SEND_SHARE)):
            values = [next(self._values) for _ in range(self.random.randint(1, BATCH_MAX))]
            if not destination.endswith(".fifo"):
                await self._send(process, destination, None, values)
                continue
            group = f"{destination}-{sender}-{self.random.randrange(GROUPS)}"
            while values and not self.stopping:
                stored = await self._send(process, destination, group, values)
                values = [value for value in values if value not in stored]

    async def _send(
        self, process: _Process, destination: str, group: str | None, values: list[int]
    ) -> list[int]:
        """Returns the values that were acknowledged."""
        is_topic = destination in TOPICS
        body = "Message" if is_topic else "MessageBody"
        entries = [{"Id": str(value), body: str(value)} for value in values]
        if group is not None:
            for entry in entries:
                entry |= {"MessageGroupId": group, "MessageDeduplicationId": entry["Id"]}
        stored: list[int] = []

        async def send() -> dict[str, Any]:
            if is_topic:
                stored.extend(await self._publish(destination, entries))
            else:
                stored.extend(await self._batch("send_message_batch", destination, entries))
            return {"values": stored}

        target = {"subscribers": TOPICS[destination]} if is_topic else {"queue": destination}
        await process.operate("sqs-send", {**target, "group": group, "values": values}, send)
        return stored

    async def _publish(self, topic: str, entries: list[dict[str, Any]]) -> list[int]:
        response = await self._sns.call(
            "publish_batch", TopicArn=self._topic_arns[topic], PublishBatchRequestEntries=entries
        )
        if published := _succeeded(response):
            self.achieved.add(topic)
        return published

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
                value = _value_in(message["Body"])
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
        response = await self._nodes.call(operation, QueueUrl=self._urls[queue], Entries=entries)
        return _succeeded(response)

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


async def _persist(nodes: SqsNodes, operation: str, **parameters: Any) -> Any:
    while True:
        try:
            return await nodes.call(operation, **parameters)
        except SqsIndeterminate:  # A new cluster has yet to agree on its machine version.
            await asyncio.sleep(RETRY_S)


def _succeeded(response: dict[str, Any]) -> list[int]:
    """Returns the values of a batch's entries that succeeded."""
    succeeded = [int(entry["Id"]) for entry in response.get("Successful", ())]
    if not succeeded and not response["Failed"][0]["SenderFault"]:
        raise SqsIndeterminate(str(response["Failed"][0]))
    return succeeded


def _value_in(body: str) -> int:
    is_envelope = body.startswith("{")
    return int(json.loads(body)["Message"] if is_envelope else body)
