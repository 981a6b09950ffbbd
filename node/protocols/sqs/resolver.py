"""Finds queues by URL, ARN or name, and gives queues their URLs and ARNs."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from urllib.parse import unquote

from cachetools import FIFOCache

from node.api.auth.options import AuthMode
from node.api.broker import BrokerApi
from node.api.names import unescape
from node.api.queues.calls import Queue, QueueChange
from node.base.rpc.errors import RequestRefused
from node.protocols.sqs.call import SqsCall
from node.protocols.sqs.errors import SqsError, missing, no_such_queue
from node.protocols.sqs.queue_attributes import redrive_policy
from node.protocols.sqs.sqs_queue import SqsQueue

# This is wider than what CreateQueue allows, so that queues of other protocols can be used.
# They include the names of subscriptions, which have the form TOPIC::SUBSCRIPTION.
_NAME = re.compile(r"[A-Za-z0-9_.-]{1,200}|(?=.*::)[A-Za-z0-9_.:-]{1,200}")
_ACCOUNT = re.compile(r"[0-9]{12}")
_ARN = re.compile(r"arn:aws[a-z-]*:sqs:[^:]*:(?P<account>[^:]*):(?P<name>[^:]+|(?=.*::).+)")
_EMULATOR_ACCOUNT = "000000000000"  # LocalStack and ElasticMQ use it.
_CACHED_MAX = 4_096


class QueueResolver:
    """Resolves the names in requests. It asks the controller only if a queue seems to be missing,
    or if the call needs the current catalog."""

    def __init__(self, api: BrokerApi, *, account: str, region: str) -> None:
        self.account = account
        self.api = api
        self._region = region
        self._parsed = FIFOCache[str, SqsQueue](_CACHED_MAX)

    async def queue_of(self, call: SqsCall) -> SqsQueue:
        """Returns the queue that QueueUrl names, or else the request's path. Raises SqsError."""
        queue = await self.find(self.name_of(call), call)
        if queue is None:
            raise no_such_queue()
        return queue

    def name_of(self, call: SqsCall) -> str:
        """Takes the name from a URL whose host may be any, because each node has its own."""
        url: str = call.parameters.get("QueueUrl") or unquote(call.request.path).strip("/")
        if not url:
            raise missing("QueueUrl")
        rest, _, name = url.rstrip("/").rpartition("/")
        account = rest.rpartition("/")[2]
        if _ACCOUNT.fullmatch(account) and (problem := self.account_problem(account)):
            raise no_such_queue(problem)
        if not _NAME.fullmatch(name):
            raise no_such_queue()
        return name

    def account_problem(self, account: str) -> str:
        """Returns why a request may not name this account, or an empty string."""
        if account == self.account:
            return ""
        if account == _EMULATOR_ACCOUNT and self.api.callers.auth_mode is not AuthMode.REQUIRED:
            return ""
        return f"This cluster's account is {self.account}; the setting sqs_account changes it."

    def arn_problem(self, arn: str) -> str:
        """Returns the `account_problem` of an ARN in a request."""
        match = _ARN.fullmatch(arn)
        return "" if match is None else self.account_problem(match["account"])

    async def find(self, name: str, call: SqsCall) -> SqsQueue | None:
        if not _NAME.fullmatch(name):
            return None
        try:
            queue = await self.api.queues.find(name, call.context, fresh=call.needs_fresh)
        except RequestRefused as refused:
            if refused.reason != "PERMISSION_DENIED":
                raise
            # The broker's error asks for `describe`, which is too little for most operations.
            raise SqsError(
                "AccessDenied",
                f"{call.context.principal.name} has no right on the queue {name}. Sending needs"
                " 'produce' on its topic, receiving 'consume', and managing it 'admin'.",
            ) from None
        return None if queue is None else self.parsed(queue)

    async def find_by_arn(self, arn: str, call: SqsCall) -> SqsQueue | None:
        if self.arn_problem(arn):
            return None
        return await self.find(self.name_in(arn) or "", call)

    async def visible(self, call: SqsCall, prefix: str, after: str, count: int) -> Sequence[Queue]:
        """Returns the first queues after a name that the caller may see and that SQS can name."""
        queues = self.api.queues
        return await queues.list(call.context, _is_named, count=count, prefix=prefix, after=after)

    async def sources_of(
        self, target: SqsQueue, call: SqsCall, after: str = "", count: int = 1
    ) -> Sequence[Queue]:
        """Returns the first of the visible queues whose dead letters go to this one."""

        def is_source(queue: Queue) -> bool:
            return _is_named(queue) and (
                queue.subscription_config.dead_letter_topic == target.queue.topic
                or (queue.name == target.name and self.is_own_target(target))
            )

        return await self.api.queues.list(call.context, is_source, count=count, after=after)

    def is_own_target(self, queue: SqsQueue) -> bool:
        """Returns whether the queue's RedrivePolicy names the queue itself."""
        text = queue.stored.get("RedrivePolicy")
        return bool(text and self.name_in(redrive_policy(text).target_arn) == queue.name)

    async def update(
        self, queue: SqsQueue, change: Callable[[SqsQueue], QueueChange], call: SqsCall
    ) -> SqsQueue:
        """Changes a queue atomically. `change` is called again if another change came first."""
        updated = await self.api.queues.update(
            queue.name, lambda current: change(self.parsed(current)), call.context
        )
        return self.parsed(updated)

    def parsed(self, queue: Queue) -> SqsQueue:
        cached = self._parsed.get(queue.subscription_id)
        if cached is None or cached.queue is not queue:
            cached = self._parsed[queue.subscription_id] = SqsQueue(queue)
        return cached

    def url(self, name: str, call: SqsCall) -> str:
        return f"{call.request.base_url}/{self.account}/{name}"

    def arn(self, name: str) -> str:
        return f"arn:aws:sqs:{self._region}:{self.account}:{name}"

    def arn_of_topic(self, topic: str, call: SqsCall) -> str:
        """Returns the ARN of a topic's queue, even if that is deleted or hidden from the caller."""
        if (queue := self.api.queues.of_topic(topic, call.context)) is not None:
            return self.arn(queue.name)
        name = topic.removeprefix(f"{call.context.namespace}/")
        return self.arn(unescape(name) or name)

    def name_in(self, arn: str) -> str | None:
        """Returns None if this is not the ARN of a queue in this account.

        The region is ignored, because applications build ARNs from the region of their client.
        The emulators' account always counts, because stored policies outlast a change of auth_mode.
        """
        match = _ARN.fullmatch(arn)
        if match is None or match["account"] not in (self.account, _EMULATOR_ACCOUNT):
            return None
        return match["name"]


def _is_named(queue: Queue) -> bool:
    return _NAME.fullmatch(queue.name) is not None


class QueueOperations:
    """Is the base of the classes that serve operations, each in a method of its name."""

    def __init__(self, resolver: QueueResolver) -> None:
        self._resolver = resolver
        self._api = resolver.api
