"""Sends, subscribes and runs transactions on behalf of one connection.

`Client` is the interface of this package, the *destination model*, which implements the behaviour
of ActiveMQ once for the adapters of STOMP, OpenWire and AMQP 1.0.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Hashable, Iterator
from contextlib import ExitStack, suppress
from functools import partial

from node.api.admin.connections.calls import ConsumerState
from node.api.auth.permissions import Action
from node.api.destinations.directory import Subscriber
from node.api.queues.consuming import Disposition
from node.api.queues.ledger import NO_INPUTS, TransactionInputs, enlist
from node.api.queues.named_queues import QueueLocked
from node.api.transactions.buffer import TransactionBudget
from node.base.filters.selector import Selector, SelectorError, admit_selector
from node.base.rpc.errors import RequestRefused, ignoring
from node.protocols.activemq.destinations import management
from node.protocols.activemq.destinations.destination import Destination, Kind
from node.protocols.activemq.destinations.errors import DestinationError, Problem
from node.protocols.activemq.destinations.feeds import Receiver, SubscribeOptions
from node.protocols.activemq.destinations.ignored_settings import SettingsReporter
from node.protocols.activemq.destinations.message import Message
from node.protocols.activemq.destinations.naming import (
    CLIENT_ID_PREFIX,
    SCHEDULER,
    durable_queue,
    members_of,
    shared_subscriber,
)
from node.protocols.activemq.destinations.parts import ClientParts, as_errors
from node.protocols.activemq.destinations.sending import Send, Sender, SendListener
from node.protocols.activemq.destinations.settling import Settlements
from node.protocols.activemq.destinations.subscribing import FeedAttacher
from node.protocols.activemq.destinations.subscription import Subscription
from node.protocols.activemq.destinations.targets import SendTargets, require_visible
from node.protocols.activemq.destinations.temporaries import (
    OwnTemporaries,
    TemporaryListener,
    TemporaryWatch,
    claimant_of,
)
from node.protocols.activemq.destinations.transactions import OpenTransactions, Transaction

__all__ = ["Client", "SendListener"]

SUBSCRIPTIONS_MAX = 10_000  # of one connection
ID_BYTES_MAX = 200  # of a client id, and of a durable subscription's name
_CLOSE_S = 2.0
# Tags begin at the time multiplied by this, so those of a client's earlier connection are lower.
_TAGS_PER_MS = 1 << 20


class Client:
    """Serves one connection until `close`. Its methods raise DestinationError.

    The adapter awaits each call before it makes the next, except for `flush`, `commit` and `drain`.
    """

    def __init__(
        self,
        parts: ClientParts,
        targets: SendTargets,
        budget: TransactionBudget,
        watch: TemporaryWatch,
    ) -> None:
        self._parts = parts
        self._api = parts.api.destinations
        self._reporter = SettingsReporter(parts)
        self._sender = Sender(parts, targets, self._reporter)
        self._settlements = Settlements(parts)
        self._transactions = OpenTransactions(budget)
        self._temporaries = OwnTemporaries(parts)
        self._watch = watch
        self.hides_names = self._api.hides_names
        self._watchers: dict[Callable[[], None], None] = {}  # the results of `watch_temporaries`
        self._subscriptions: dict[Subscription, None] = {}
        self._durables: dict[str, None] = {}  # the names that have a consumer
        self._tags = itertools.count(parts.api.wall_ms() * _TAGS_PER_MS)
        self.client_id = ""

    async def claim_client_id(self, client_id: str) -> None:
        """Claims the id in the cluster. Fails if its holder has a different connection id."""
        _check_id(client_id, "a client id", Problem.INVALID_CLIENT_ID)
        if self.client_id not in ("", client_id):
            raise DestinationError(Problem.ILLEGAL_STATE, "the connection has a client id already")
        hold = partial(self._api.hold, CLIENT_ID_PREFIX + client_id, self._parts.owner)
        with as_errors():
            try:
                await self._parts.retrying(partial(hold, takes_messages=False))
            except QueueLocked:
                text = f"Client: {client_id} already connected"
                raise DestinationError(Problem.INVALID_CLIENT_ID, text) from None
        self.client_id = client_id

    # --- sending ---------------------------------------------------------------------------------

    def send(
        self,
        message: Message,
        done: SendListener,
        *,
        transaction: Hashable | None = None,
        may_be_repeated: bool = False,
    ) -> Awaitable[None] | None:
        """Sends a message after all earlier ones. The adapter must await a result that is not None.

        Every outcome goes to `done`, once and possibly at once: None when the message is durable
        on a quorum, or buffered in its transaction. With `may_be_repeated`, a second message with
        the same id is not stored.
        """
        if message.destination.name == SCHEDULER:
            return self._ask_scheduler(message, done)
        try:
            within = None if transaction is None else self._transactions.get(transaction)
        except DestinationError as error:
            done(error)
            return None
        return self._sender.send(Send(message, done, within, may_be_repeated))

    def flush(self) -> Awaitable[None] | None:
        """Waits until earlier sends are answered, and earlier settlements and closings are durable.

        Raises ACKNOWLEDGEMENT_LOST if one of those settlements came too late.
        """
        sent = self._sender.progress.so_far()
        settled = self._settlements.flush()
        return sent if settled is None else _flushed(sent, settled)

    async def prepare_producer(self, destination: Destination) -> None:
        """Creates a destination if necessary, and checks the right to send to it."""
        await self._sender.prepare(destination)

    async def _ask_scheduler(self, request: Message, done: SendListener) -> None:
        """Executes a request to the scheduler, and answers it with its first failure."""
        first_failure: DestinationError | None = None

        def note(failure: DestinationError | None) -> None:
            nonlocal first_failure
            first_failure = first_failure or failure

        async def send(message: Message) -> None:
            if (waiting := self._sender.send(Send(message, note))) is not None:
                await waiting

        try:
            with as_errors():
                await self._sender.progress.wait()  # The request covers the messages before it.
                await management.manage(request, self._parts, send)
                await self._sender.progress.wait()
        except DestinationError as error:
            note(error)
        done(first_failure)

    # --- consuming -------------------------------------------------------------------------------

    async def subscribe(self, options: SubscribeOptions, receiver: Receiver) -> Subscription:
        """Returns once the consumer misses no later message. Advisory topics deliver nothing."""
        if len(self._subscriptions) >= SUBSCRIPTIONS_MAX:
            text = f"a connection may have {SUBSCRIPTIONS_MAX} consumers"
            raise DestinationError(Problem.RESOURCE_LIMIT, text)
        selector = _compiled(options.selector)
        durable = self._durable_subscriber(options, selector) if options.durable_name else None
        subscription = Subscription(
            options, receiver, self._parts, self._settlements, self._transactions, self._tags
        )
        self._subscriptions[subscription] = None
        subscription.on_close.append(partial(self._subscriptions.pop, subscription))
        try:
            with as_errors():
                if durable is not None:
                    self._durables[options.durable_name] = None
                    subscription.on_stop.append(partial(self._durables.pop, options.durable_name))
                    await self._parts.retrying(partial(self._api.delete_if_different, durable))
                attacher = FeedAttacher(self._parts, subscription, selector, durable)
                await attacher.open(self._temporaries)
        except BaseException:
            subscription.close()
            raise
        self._reporter.of_consumer(attacher.options, subscription.feeds.values())
        return subscription

    async def remove_durable(self, name: str, client_id: str = "") -> None:
        """Deletes a durable subscription that has no consumer, by default of this client id."""
        client_id = client_id or self.client_id
        if client_id == self.client_id and name in self._durables:
            raise DestinationError(Problem.ILLEGAL_STATE, "Durable consumer is in use")
        stored = await self.find_durable(name, client_id)
        with as_errors():
            await self._parts.retrying(partial(self._api.delete_subscriber, stored))

    async def remove_shared(self, name: str, topic: str) -> None:
        """Deletes the queue that consumers of a topic share, unless one of them is left."""
        if (closing := self.flush()) is not None:
            await closing
        subscriber = shared_subscriber(name, topic)
        with as_errors(), ignoring("OPERATION_CONFLICT"):
            await self._parts.retrying(partial(self._api.delete_subscriber, subscriber))

    async def find_durable(self, name: str, client_id: str) -> Subscriber:
        """A subscription that the user may not see counts as missing."""
        with as_errors():
            stored = await self._parts.retrying(
                partial(self._api.find_subscriber, durable_queue(client_id, name))
            )
            if stored is None or not self._api.may_see_subscriber(
                stored, self._parts.new_context()
            ):
                text = f"No durable subscription exists for clientID: {client_id} and name: {name}"
                raise DestinationError(Problem.INVALID_DESTINATION, text)
            return stored

    def resume(self) -> None:
        """Wakes all subscriptions, because the socket has room again."""
        for subscription in list(self._subscriptions):
            subscription.resume()

    def consumers(self) -> Iterator[ConsumerState]:
        """Describes the subscriptions to operators."""
        for subscription in self._subscriptions:
            yield from subscription.states()

    def _durable_subscriber(
        self, options: SubscribeOptions, selector: Selector | None
    ) -> Subscriber:
        """Validates the options of a durable subscriber, and returns its definition."""
        members = members_of(options.destination)
        name = options.durable_name
        if any(member.kind is not Kind.TOPIC or member.is_advisory for member in members):
            text = "only a topic can have a durable subscriber, and no temporary or advisory one"
            raise DestinationError(Problem.INVALID_DESTINATION, text)
        if not self.client_id:
            text = "a durable subscriber needs a client id"
            raise DestinationError(Problem.INVALID_CLIENT_ID, text)
        _check_id(name, "the name of a durable subscription", Problem.INVALID_DESTINATION)
        if name in self._durables:
            text = f"Durable consumer is in use for client: {self.client_id} and name: {name}"
            raise DestinationError(Problem.ILLEGAL_STATE, text)
        queue = durable_queue(self.client_id, name)
        return Subscriber(
            name=queue,
            topics=tuple(member.name for member in members),
            selector=selector.text if selector else "",
            is_no_local=options.is_no_local,
            prefix=f"{queue}:",
        )

    # --- transactions ----------------------------------------------------------------------------

    def begin(self, transaction: Hashable) -> Transaction:
        self._transactions.begin(transaction)
        return self._transactions.get(transaction)

    async def commit(self, transaction: Hashable, others: TransactionInputs = NO_INPUTS) -> None:
        """Ends the transaction in any case. After a failure, its inputs are delivered again.

        `others` are messages that the adapter has consumed without the model.
        """
        ended = self._transactions.pop(transaction)
        held = [settlement for settled in ended.settlements.values() for settlement in settled]
        try:
            with ExitStack() as stack:
                inputs, due_after_commit = await enlist(held, stack)
                await self._sender.commit(ended, inputs.joined(others))
        except BaseException as error:
            # This is safe even if the outcome is unknown: a release does not affect a prepared
            # record, and one that arrives first makes the transaction abort.
            for settlement in held:
                self._settlements.settle(settlement.taken, Disposition.REQUEUE)
            if not isinstance(error, RequestRefused):
                raise
            problem = Problem.ROLLED_BACK if error.error.outcome_known else Problem.OUTCOME_UNKNOWN
            raise DestinationError(problem, error.error.message, error) from None
        finally:
            messages = ended.buffer.clear()
        self._parts.new_context().client.published += len(messages)
        for taken, disposition, cause in due_after_commit:
            self._settlements.settle(taken, disposition, cause)

    def rollback(self, transaction: Hashable) -> None:
        """Discards the sends. Acknowledged messages are unacknowledged again, under their tags."""
        self._transactions.pop(transaction).roll_back()

    # --- creating and deleting -------------------------------------------------------------------

    async def create_temporary(self, destination: Destination) -> None:
        """Creates a temporary destination unless this connection already owns it.

        If an earlier connection with the same id owns it, this connection takes it over.
        """
        with as_errors():
            await self._temporaries.create(destination)

    async def delete_destination(self, destination: Destination) -> None:
        """Deletes queues that have no consumer, and topics that have no subscription."""
        with as_errors():
            for member in members_of(destination):
                action = Action.DELETE if member.is_topic else Action.ADMIN
                await self._parts.retrying(partial(require_visible, self._api, [member], action))
                if member.is_temporary:
                    await self._temporaries.delete(member)
                elif member.is_pattern:
                    text = "a pattern cannot be deleted: name each destination"
                    raise DestinationError(Problem.UNSUPPORTED, text)
                else:
                    delete = self._api.delete_topic if member.is_topic else self._api.delete_queue
                    await self._parts.retrying(partial(delete, member.name))

    def knows_temporary(self, destination: Destination) -> bool:
        """Returns whether a temporary destination exists, as far as this node knows."""
        try:
            target = self._api.directory.exclusive(self._parts.namespace, str(destination))
        except RequestRefused:  # Nothing can have this name.
            return False
        return target is not None and target.is_temporary

    def may_see_temporary(self, destination: Destination) -> bool:
        """Returns whether a connection of this user has created it, or the user may describe it."""
        context = self._parts.new_context()
        claimant = claimant_of(context, connection_id=destination.name.rpartition(":")[0])
        return self._api.may_see_temporary(str(destination), claimant, context)

    def watch_temporaries(self, listener: TemporaryListener) -> Callable[[], None]:
        """Reports the cluster's temporary destinations at once, and then each that is created
        (True) or deleted (False). Returns the function that ends the reports."""
        remove = self._watch.add(listener)

        def stop() -> None:
            self._watchers.pop(stop, None)
            remove()

        self._watchers[stop] = None
        return stop

    async def close(self) -> None:
        """Rolls back, closes all subscriptions, and frees the client id and the temporary
        destinations. Accepted sends are still stored. It never fails."""
        for stop in list(self._watchers):
            stop()
        for transaction in list(self._transactions.by_id):
            self.rollback(transaction)
        for subscription in list(self._subscriptions):
            subscription.close()
        self._parts.owner.close()
        self._sender.close()
        with suppress(DestinationError, TimeoutError):
            if (settled := self._settlements.flush()) is not None:
                async with asyncio.timeout(_CLOSE_S):
                    await settled

    async def released(self) -> None:
        """Waits briefly, after `close`, until other connections can claim the client id."""
        await self._parts.owner.released()


async def _flushed(
    sent: Awaitable[None] | None, settled: Awaitable[DestinationError | None]
) -> None:
    failure = await settled
    if sent is not None:
        await sent
    if failure is not None:
        raise failure


def _compiled(text: str) -> Selector | None:
    try:
        return admit_selector(text) if text.strip() else None
    except SelectorError as error:
        raise DestinationError(Problem.INVALID_SELECTOR, str(error)) from None


def _check_id(text: str, what: str, problem: Problem) -> None:
    if not 0 < len(text.encode(errors="replace")) <= ID_BYTES_MAX:
        raise DestinationError(problem, f"{what} must have 1 to {ID_BYTES_MAX} bytes")
