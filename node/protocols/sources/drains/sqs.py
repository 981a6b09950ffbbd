"""Drains Amazon SQS, or a service with its JSON protocol. model.py defines the interfaces.

A received message stays hidden at the source while its visibility timeout is renewed. It is deleted
there once it is stored here, or made visible again when the reader ends.

Of botocore it uses only the signer. A client of boto3 would block a thread for each long poll, and
would take settings from the node's environment, its files and the instance metadata.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import logging
import re
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any, cast
from uuid import UUID

from aiohttp import ClientSession
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials

from node.api.broker import BrokerApi
from node.api.mirrors.queue_sink import SourceHistory, own_context, refuse_own_cluster
from node.api.mirrors.sources import Backlog, MirrorRun, SourceError
from node.base.background.timing import wait_at_most
from node.base.rpc.errors import bad_request
from node.base.rpc.fan_out import ask_each
from node.protocols.sources.drains.driver import DrainDriver
from node.protocols.sources.drains.model import QueueReader, SourceBroker, SourceQueue, TakenMessage
from node.protocols.sources.drains.transport import http_request, http_session
from node.protocols.sqs.call import SqsCall
from node.protocols.sqs.errors import SqsError
from node.protocols.sqs.exchange import SqsRequest
from node.protocols.sqs.identifiers import UUID_BYTES
from node.protocols.sqs.message_attributes import TRACE_HEADER
from node.protocols.sqs.messages import ENCODING_ATTRIBUTE, to_record
from node.protocols.sqs.queue_admin import QueueAdministration
from node.protocols.sqs.queue_attributes import (
    DEFAULTS,
    FIFO_DEFAULTS,
    MESSAGE_BYTES_MAX,
    WAIT_S_MAX,
    redrive_policy,
)
from node.protocols.sqs.resolver import QueueResolver
from node.protocols.sqs.sending import fifo_dedup_id, parse_message
from node.protocols.sqs.sqs_queue import DEDUPLICATION_WINDOW_MS, FIFO_SUFFIX, SqsQueue
from quorumq.channel import CLUSTER_ID_HEADER
from quorumq.v1.mirrors_pb2 import MirrorPlanItem
from quorumq.v1.queues_pb2 import QueueConfig

# At the level DEBUG, the signer logs the session token.
logging.getLogger("botocore.auth").setLevel(logging.INFO)

VISIBILITY_S = 30
_MESSAGES_MAX = 10
_COUNT_INTERVAL_S = 5.0
_RELEASE_TIMEOUT_S = 2.0
_REGION = re.compile(r"(?:^|\.)sqs(?:-fips)?\.([a-z]{2,}(?:-[a-z]+)+-[0-9]+)\.")
_COPIED = {*DEFAULTS, *FIFO_DEFAULTS, "RedrivePolicy"} - {"SqsManagedSseEnabled"}
_NOT_COPIED = ("Policy", "KmsMasterKeyId", "RedriveAllowPolicy")
_VISIBLE = "ApproximateNumberOfMessages"
_COUNTS = (_VISIBLE, f"{_VISIBLE}NotVisible", f"{_VISIBLE}Delayed")


class _Sqs(SourceBroker):
    PORTS = (80, 443)
    OPTIONS = ("region",)

    def __init__(self, api: BrokerApi, run: MirrorRun) -> None:
        super().__init__(api, run)
        amazon_host = _REGION.search(self.host)
        if amazon_host and not self.tls:
            raise bad_request("config.tls", "is required for Amazon SQS")
        self._region = self.option("region") or (amazon_host[1] if amazon_host else "us-east-1")
        self._urls: dict[str, str] = {}  # of all queues, by name
        self._backlogs: dict[str, Backlog] = {}  # as first seen

    async def call(self, session: ClientSession, operation: str, **parameters: object) -> Any:
        """Sends every request to the mirror's address, whatever host the queue's URL has."""
        url = f"{self.url(self.port).removesuffix(':443' if self.tls else ':80')}/"
        body = json.dumps(parameters).encode()
        user = self.run.config.user
        secrets = self.run.secrets
        headers = {
            "Content-Type": "application/x-amz-json-1.0",
            "X-Amz-Target": f"AmazonSQS.{operation}",
        }
        if user:
            request = AWSRequest("POST", url, headers, body)
            credentials = Credentials(user, secrets.password, secrets.token or None)
            SigV4Auth(credentials, "sqs", self._region).add_auth(request)
            headers = dict(request.headers.items())
        answer = await http_request(session, url, headers, body)
        refuse_own_cluster(self.run, answer.headers.get(CLUSTER_ID_HEADER))
        document = await answer.json() if answer.body else {}
        if not isinstance(document, dict):
            raise SourceError(f"{url} does not speak the JSON protocol of SQS ({answer.status})")
        if answer.status != 200:
            kind = str(document.get("__type", answer.status)).rpartition("#")[2]
            text = str(document.get("message", document.get("Message", ""))).partition("\n")[0]
            raise SourceError(f"{operation} has failed with {kind}: {text}")
        return document

    async def attributes(self, session: ClientSession, name: str) -> dict[str, str]:
        if name not in self._urls:
            raise SourceError(f"the source lists no queue {name}")
        result = await self.call(
            session, "GetQueueAttributes", QueueUrl=self._urls[name], AttributeNames=["All"]
        )
        return cast("dict[str, str]", result.get("Attributes", {}))

    async def log_in(self) -> None:
        """Does nothing. Every request is signed, so the listing that follows checks the login."""

    async def queues(self) -> list[SourceQueue]:
        urls = list[str]()
        page = dict[str, object]()
        async with http_session(self.tls) as session:
            while True:
                result = await self.call(session, "ListQueues", MaxResults=1_000, **page)
                urls += result.get("QueueUrls", ())
                if not result.get("NextToken"):
                    break
                page = {"NextToken": result["NextToken"]}
        self._urls = {url.rpartition("/")[2]: url for url in urls}
        return [SourceQueue(name) for name in self._urls if self.run.selection.has_name(name)]

    async def plan(self) -> AsyncGenerator[MirrorPlanItem]:
        queues = await self.queues()
        async with http_session(self.tls) as session:
            found = await ask_each(queues, lambda queue: self.attributes(session, queue.name))
        for queue, attributes in zip(queues, found, strict=True):
            yield queue._replace(detail=f"{_count(attributes):,} messages").plan_item()
            for name in filter(attributes.get, _NOT_COPIED):
                blocker = "it has no effect here, and is not copied"
                yield MirrorPlanItem(
                    kind="attribute", name=f"{queue.name} {name}", obstacle=blocker
                )

    async def backlog(self, queue: SourceQueue) -> Backlog:
        if queue.name not in self._backlogs:
            async with http_session(self.tls) as session:
                attributes = {**DEFAULTS, **await self.attributes(session, queue.name)}
            config = QueueConfig(message_ttl_ms=1000 * int(attributes["MessageRetentionPeriod"]))
            if text := attributes.get("RedrivePolicy"):
                with suppress(SqsError):  # The creation of the queue reports it.
                    config.delivery_limit = redrive_policy(text).receives_max - 1
            self._backlogs[queue.name] = Backlog(queue.name, _count(attributes), 0, config)
        return self._backlogs[queue.name]

    async def create(self, name: str, dependents: tuple[str, ...] = ()) -> str:
        """Creates the queue and its dead-letter queue, even if the mirror does not select that.
        `dependents` are the queues that wait for this one, by which cycles are detected."""
        context = own_context(self.run)
        if await self.api.queues.find(name, context) is not None:
            return name
        async with http_session(self.tls) as session:
            attributes = await self.attributes(session, name)
        copied = {key: value for key, value in attributes.items() if key in _COPIED and value}
        # The ARNs in the attributes have the source's account: arn:aws:sqs:REGION:ACCOUNT:NAME.
        account = attributes.get("QueueArn", "").rpartition(":")[0].rpartition(":")[2]
        resolver = QueueResolver(self.api, account=account, region=self._region)
        try:
            if text := copied.get("RedrivePolicy"):
                target = resolver.name_in(redrive_policy(text).target_arn)
                if target in self._urls and target not in (name, *dependents):
                    await self.create(target, (name, *dependents))
                else:
                    del copied["RedrivePolicy"]
            # The SQS listener's own CreateQueue translates the attributes, with a blank request.
            request = SqsRequest("POST", "/", "", "", "", b"", "")
            call = SqsCall(request, {"QueueName": name, "Attributes": copied}, context)
            await QueueAdministration(resolver).create_queue(call)
        except SqsError as error:
            raise SourceError(f"the queue {name} cannot be created here: {error.message}") from None
        return name

    @asynccontextmanager
    async def reader(self, queue: SourceQueue, window: int) -> AsyncIterator[QueueReader]:
        name = queue.name
        if (local_queue := await self.api.queues.find(name, own_context(self.run))) is None:
            raise SourceError("the queue was deleted here")
        async with http_session(self.tls) as session:
            waiting = _count(await self.attributes(session, name))
            reader = _SqsReader(
                self, session, SqsQueue(local_queue), self._urls[name], min(window, _MESSAGES_MAX)
            )
            reader.waiting = waiting
            try:
                yield reader
            finally:
                with suppress(SourceError):
                    await wait_at_most(_RELEASE_TIMEOUT_S, reader.set_visibility(0))


class _SqsReader(QueueReader):
    """Receives the next messages only after the previous ones are deleted, to keep their order."""

    batch_bytes_max = 2 * _MESSAGES_MAX * MESSAGE_BYTES_MAX

    def __init__(
        self, sqs: _Sqs, session: ClientSession, local_queue: SqsQueue, url: str, window: int
    ) -> None:
        self._sqs = sqs
        self._session = session
        self._local_queue = local_queue
        self._name = local_queue.queue.name
        self._url = url
        self._window = window
        self._received: deque[dict[str, Any]] = deque()  # not yet returned by `take`
        self._held: list[str] = []  # the receipt handles of all messages that are not yet deleted
        self._now = asyncio.get_running_loop().time
        # When the visibility timeout was last set, and when `waiting` was last read.
        self._hidden_at = self._counted_at = self._now()

    async def take(self, wait_s: float) -> TakenMessage | None:
        # A drain waits only when it holds nothing, so only then are more messages received.
        if wait_s and not self._received:
            await self._receive(min(int(wait_s), WAIT_S_MAX))
        if not self._received:
            return None
        self.waiting = max(0, self.waiting - 1)
        return _taken(self._received.popleft(), self._local_queue, self._sqs.run.context.now_ms())

    async def keep(self) -> None:
        if self._now() - self._hidden_at > VISIBILITY_S / 3:
            await self.set_visibility(VISIBILITY_S)

    async def acknowledge(self, messages: Sequence[TakenMessage]) -> None:
        await self._call_batch("DeleteMessageBatch", [cast("str", one.receipt) for one in messages])
        del self._held[: len(messages)]
        await self.keep()

    async def is_empty(self) -> bool:
        await self._count()
        return not self.waiting

    async def set_visibility(self, seconds: int) -> None:
        self._hidden_at = self._now()
        if self._held:
            await self._call_batch(
                "ChangeMessageVisibilityBatch", self._held, VisibilityTimeout=seconds
            )

    async def _count(self) -> None:
        self.waiting = _count(await self._sqs.attributes(self._session, self._name))
        self._counted_at = self._now()

    async def _receive(self, wait_s: int) -> None:
        if self._now() - self._counted_at > _COUNT_INTERVAL_S:
            await self._count()
        result = await self._sqs.call(
            self._session,
            "ReceiveMessage",
            QueueUrl=self._url,
            MaxNumberOfMessages=self._window,
            WaitTimeSeconds=wait_s,
            VisibilityTimeout=VISIBILITY_S,
            AttributeNames=["All"],
            MessageAttributeNames=["All"],
        )
        self._hidden_at = self._now()
        self._received.extend(result.get("Messages", ()))
        self._held = [message["ReceiptHandle"] for message in self._received]

    async def _call_batch(self, operation: str, receipts: Sequence[str], **more: object) -> None:
        entries = [{"Id": str(n), "ReceiptHandle": one, **more} for n, one in enumerate(receipts)]
        result = await self._sqs.call(self._session, operation, QueueUrl=self._url, Entries=entries)
        for failed in result.get("Failed", ()):
            raise SourceError(f"{operation} has failed with {failed.get('Code')}")


def _count(attributes: dict[str, str]) -> int:
    if _VISIBLE not in attributes:
        raise SourceError("the source does not tell the length of the queue")
    return sum(int(attributes.get(name, 0)) for name in _COUNTS)


def _taken(received: dict[str, Any], local_queue: SqsQueue, now_ms: int) -> TakenMessage:
    is_fifo = local_queue.queue.name.endswith(FIFO_SUFFIX)
    receipt = received["ReceiptHandle"]
    message_id = received["MessageId"]
    system = received.get("Attributes", {})
    attributes = received.get("MessageAttributes", {})
    if ENCODING_ATTRIBUTE in attributes:
        return TakenMessage(receipt, blocker="it has a binary body, which SQS cannot carry")
    ids = {
        key: system[key] for key in ("MessageGroupId", "MessageDeduplicationId") if key in system
    }
    try:
        entry = {"MessageBody": received.get("Body"), "MessageAttributes": attributes, **ids}
        message, _ = parse_message(entry)
    except SqsError as error:
        return TakenMessage(receipt, blocker=f"it is invalid here: {error.message}")
    # A message keeps its id if that is a UUID, and otherwise gets the id's digest.
    digest = hashlib.blake2b(message_id.encode(), digest_size=UUID_BYTES)
    message.message_id = digest.digest()
    with suppress(ValueError):
        message.message_id = UUID(message_id).bytes
    message.sender = system.get("SenderId", "")
    message.trace_header = system.get(TRACE_HEADER, "")
    sent_at_ms = int(system.get("SentTimestamp", 0))
    record = to_record(message, sent_at_ms=sent_at_ms, is_fifo=is_fifo)
    record.dedup_id = digest.hexdigest()
    # A FIFO producer that moves here may repeat a recent send, which must still be recognized.
    may_be_repeated = is_fifo and now_ms - sent_at_ms < DEDUPLICATION_WINDOW_MS
    history = SourceHistory(
        dedup_id=fifo_dedup_id(message, local_queue) if may_be_repeated else "",
        dead_letter_source=system.get("DeadLetterQueueSourceArn", "").rpartition(":")[2],
    )
    return TakenMessage(receipt, record, sent_at_ms, history=history)


class SqsSource(DrainDriver):
    """Serves sqs://HOST:PORT."""

    BROKER = _Sqs
