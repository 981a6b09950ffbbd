"""Maps the local (non-XA) transactions of a connection to those of its `destinations` client.

After a rollback the client delivers its own copies again, so their messages stay with the consumer.

`asked` is the id of a command that wants a response, or None. In a *failover*, the client
reconnects and *replays* its open transactions on the new connection.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial

from node.protocols.activemq.destinations.client import Client
from node.protocols.activemq.destinations.errors import DestinationError, Problem
from node.protocols.activemq.openwire import commands as c
from node.protocols.activemq.openwire.errors import (
    JavaException,
    JmsError,
    illegal_state,
    unsupported,
)
from node.protocols.activemq.openwire.held_messages import HeldMessages
from node.protocols.activemq.openwire.link import Asked, Link, Peer

_REPLAY_COMMANDS_MAX = 50_000
_LOST_COMMANDS = "acknowledgements may have been lost in a failover"


@dataclass(slots=True, eq=False)
class OpenTransaction:
    """The OpenWire state of a transaction. It is also the key that `Client.begin` is given."""

    begun_by: int  # the id of the command
    failure: str = ""  # A transaction with a failure can only be rolled back.
    has_unmatched_acks: bool = False
    # For each acknowledged message, its holder and the arguments of `HeldMessages.restore`.
    acknowledged: list[tuple[HeldMessages, int, bytes, bool]] = field(default_factory=list)

    def take(self, held: HeldMessages, tag: int) -> None:
        """Moves an acknowledged message from its consumer into the transaction."""
        is_recognized = tag in held.recognized
        self.acknowledged.append((held, tag, held.remove(tag), is_recognized))

    def refuse_acks(self) -> None:
        self.has_unmatched_acks = True
        self.failure = "it acknowledges a message that its consumer no longer holds"


class ReplayAudit:
    """Finds the transactions that have lost commands in a failover.

    The client repeats the beginning and the sends of an open transaction, but not its
    acknowledgements. It may then commit without knowing that they are missing. Its commands are
    numbered consecutively, so a lost one leaves a gap between the beginning and the commit.
    """

    def __init__(self) -> None:
        self.is_replaying = True  # A transaction that begins now may be a repeated one.
        self.suspects: dict[OpenTransaction, None] = {}  # These began during the replay.
        self.seen: set[int] = set()  # the ids of the commands on this connection

    def check(self, transaction: OpenTransaction, command_id: int) -> None:
        """Fails a suspect transaction if a command is missing between its start and this one."""
        if transaction in self.suspects:
            del self.suspects[transaction]
            expected_ids = range(transaction.begun_by + 1, command_id)
            if command_id <= transaction.begun_by or not all(n in self.seen for n in expected_ids):
                transaction.failure = _LOST_COMMANDS


class Transactions:
    """Holds the open transactions of a connection by their numbers. `audit` is None except shortly
    after a failover."""

    def __init__(self, link: Link, client: Client, peer: Peer) -> None:
        self.audit = ReplayAudit() if peer.has_reconnected else None
        self._link = link
        self._client = client
        self._peer = peer
        self._open: dict[int, OpenTransaction] = {}

    def find(self, transaction_id: c.TransactionId | None) -> OpenTransaction:
        """Raises JmsError."""
        if (transaction := self._open.get(_number_of(transaction_id))) is None:
            raise illegal_state("the transaction is not open")
        return transaction

    def observe(self, frame_type: int, command_id: int) -> None:
        """Records a command, and ends the audit when it is no longer needed or has grown too large.

        It must be called with every command while there is an audit.
        """
        audit = self.audit
        assert audit is not None
        audit.seen.add(command_id)
        if frame_type in (c.MessageAck.TYPE, c.ConsumerControl.TYPE):  # These are never repeated.
            audit.is_replaying = False
        if len(audit.seen) > _REPLAY_COMMANDS_MAX:
            for transaction in list(audit.suspects):
                audit.check(transaction, command_id)
            self.audit = None
        elif not (audit.is_replaying or audit.suspects):
            self.audit = None

    def execute(self, command: c.TransactionCommand, asked: Asked, has_consumers: bool) -> None:
        """Raises JmsError and DestinationError."""
        number = _number_of(command.transaction)
        if command.step == c.TransactionStep.BEGIN:
            if number not in self._open:
                self._begin(number, command.command_id, has_consumers)
        elif command.step == c.TransactionStep.ROLLBACK:
            if (transaction := self._open.pop(number, None)) is not None:
                self._roll_back(transaction)
        elif command.step == c.TransactionStep.COMMIT:
            self._begin_commit(self._open.pop(number, None), command.command_id, asked)
            return
        else:
            raise unsupported("XA transactions")
        self._link.answer(asked)

    def _begin(self, number: int, command_id: int, has_consumers: bool) -> None:
        transaction = OpenTransaction(command_id)
        self._client.begin(transaction)
        self._open[number] = transaction
        # Without consumers, there are no acknowledgements to lose.
        if self.audit is not None and self.audit.is_replaying and has_consumers:
            self.audit.suspects[transaction] = None

    def _roll_back(self, transaction: OpenTransaction) -> None:
        if self.audit is not None:
            self.audit.suspects.pop(transaction, None)
        self._client.rollback(transaction)
        for held, tag, identity, is_recognized in transaction.acknowledged:
            held.restore(tag, identity, is_recognized)

    def _begin_commit(
        self, transaction: OpenTransaction | None, command_id: int, asked: Asked
    ) -> None:
        if transaction is None:
            raise _rolled_back("it is not open on this connection")
        if self.audit is not None:
            self.audit.is_replaying = False
            self.audit.check(transaction, command_id)
        if not transaction.failure:
            self._link.run_concurrently(None, partial(self._commit, transaction, asked))
            return
        self._roll_back(transaction)
        self._fail_commit(asked, _rolled_back(transaction.failure), transaction.has_unmatched_acks)

    async def _commit(self, transaction: OpenTransaction, asked: Asked) -> None:
        try:
            await self._client.commit(transaction)
        except DestinationError as failure:
            error = _rolled_back(failure.text)
            if failure.problem is Problem.OUTCOME_UNKNOWN:
                text = f"the transaction may or may not have been committed: {failure.text}"
                error = JmsError(JavaException.GENERAL, text)
            self._fail_commit(asked, error, bool(transaction.acknowledged))
        except Exception:
            self._fail_commit(asked, JmsError(JavaException.GENERAL, "the commit has failed"), True)
            raise
        else:
            self._link.answer(asked)

    def _fail_commit(self, asked: Asked, error: JmsError, has_stale_copies: bool) -> None:
        """Fails a commit, and disconnects a client that holds copies it can no longer acknowledge.

        A `failover:` client drops such copies only if its commit stays unanswered. It then reports
        a rollback by itself.
        """
        stays_unanswered = has_stale_copies and self._peer.fails_over
        self._link.answer(None if stays_unanswered else asked, error)
        if has_stale_copies:
            self._link.hang_up(error.text)


def _number_of(transaction_id: c.TransactionId | None) -> int:
    if not isinstance(transaction_id, c.LocalTransactionId):
        raise unsupported("XA transactions")
    return transaction_id.value


def _rolled_back(why: str) -> JmsError:
    return JmsError(JavaException.ROLLED_BACK, f"the transaction has been rolled back: {why}")
