"""Defines the interface that replicated and exclusive queues implement."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

from node.base.rpc.call import Call
from node.base.rpc.errors import RequestRefused
from node.delivery.push.source import ConsumerOptions, MessageSource, PushReceiver
from node.messaging.queues.spec import QueueSpec
from quorumq.v1 import queues_pb2 as pb


class Emptiness(NamedTuple):
    """Says what `if_empty` counts. Every check calls the functions anew."""

    # These hold the messages of a wildcard subscriber, which gains one with each new topic.
    members: Callable[[], Sequence[QueueHandle]] = tuple
    own_messages: Callable[[], int] = int  # the unacknowledged ones that the caller itself holds
    spares_letters: bool = False  # Kept dead letters do not count, and stay in a remnant.


class QueueHandle(Protocol):
    """Refers to one queue, and never to a later one of its name.

    The asynchronous methods return None if the queue has been deleted, and raise RequestRefused.
    """

    name: str  # as clients know it
    key: str  # the escaped name with its namespace
    storage_id: str  # of the topic or the memory that holds its messages
    # ACL entries refer to these. The resource is a topic name, and empty for a reply mailbox.
    resource: str
    subscription: str
    is_exclusive: bool  # It belongs to one connection.
    is_stream: bool  # It keeps its messages, and has no `subscription`.

    @property
    def is_single_active(self) -> bool:
        """Returns whether only one consumer at a time receives messages."""

    @property
    def shows_delivery_count(self) -> bool:
        """Returns whether consumers are told how often a message has been delivered."""

    def ack_timeout_ms(self) -> int:
        """Returns how long a consumer may hold a message under the present policies, or 0."""

    def keeps_rejected(self) -> bool:
        """Returns whether a rejected message becomes a dead letter under the present policies."""

    def source(self, priority: int, options: ConsumerOptions | None = None) -> MessageSource:
        """Returns the queue's messages. The caller must call `attach` at once, with the same
        options, or `take` if there are none."""

    async def has_more_for(self, source: MessageSource, receiver: PushReceiver) -> bool:
        """Returns whether a message may be ready for an attached consumer, or on its way."""

    async def quiesce(self) -> None:
        """Completes this node's settlements and gives back what it has leased ahead, so that a
        count, a purge or a browser that follows is exact."""

    async def describe(self, call: Call, *, renew: bool) -> pb.QueueInfo | None:
        """Returns the settings and counts. With `renew`, this counts as a use of the queue."""

    async def confirm(self, spec: QueueSpec, call: Call) -> pb.QueueInfo | None:
        """Completes a declaration, which is a use. Raises ALREADY_EXISTS for other settings."""

    async def purge(self, call: Call, consent: bytes = b"") -> int | None:
        """Discards the ready messages, and returns their number. A replicated queue keeps those
        that have arrived since the preview that gave the `consent`."""

    async def has_kept_letters(self, call: Call) -> bool:
        """Returns whether the queue keeps dead letters, and has no others that wait."""

    async def delete(
        self, request: pb.DeleteQueueRequest, call: Call, emptiness: Emptiness
    ) -> pb.QueueInfo | None:
        """Returns the last counts, once no node routes to the queue. A replicated queue counts
        its delayed messages as ready ones."""

    async def claim(self, call: Call) -> bool:
        """Completes an automatic deletion that is due, and returns whether the queue is left. The
        loss of a connection then does not delete it until the caller has had time to consume."""

    async def release(self) -> None:
        """Follows the orderly departure of a consumer, once its source has been flushed. If that
        ends an auto-delete queue, it returns when no node routes to the queue."""


def deletion_refusal(
    request: pb.DeleteQueueRequest, info: pb.QueueInfo, emptiness: Emptiness
) -> RequestRefused | None:
    """Returns OPERATION_CONFLICT if the counts violate a condition of the request."""
    if request.if_unused and not info.HasField("consumers"):
        text = f"a node has not reported its consumers of queue {request.name!r}"
        return RequestRefused("OPERATION_CONFLICT", text, retriable=True)
    if request.if_unused and info.consumers:
        condition = "if_unused"
        text = "in use"
        detail = ""
    elif request.if_empty and (contents := _contents(info, emptiness)):
        condition = "if_empty"
        text = "not empty"
        detail = f": it has {contents}"
    else:
        return None
    message = f"queue {request.name!r} is {text}{detail}"
    return RequestRefused("OPERATION_CONFLICT", message, violations=[(condition, text)])


def _contents(info: pb.QueueInfo, emptiness: Emptiness) -> str:
    """Names something that would be deleted with the queue, or returns an empty string."""
    if info.ready_messages or info.delayed_messages or info.withheld_messages:
        return "waiting messages"
    if info.unacknowledged_messages > emptiness.own_messages():
        return "unacknowledged messages"
    has_letters = info.account.kept_dead_letters or info.account.waiting_dead_letters
    return "dead letters" if has_letters and not emptiness.spares_letters else ""
