"""Plays each step on ActiveMQ and then on quorumq, and compares what the clients observe.

No verdict depends on the speed of a broker: what one has delivered, the other has `PATIENCE_S` to
deliver too. A step whose result JMS leaves open, such as adding a competing consumer, is skipped.
So is one that has lost its subject, which lets the shrinker remove any step.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from itertools import cycle
from uuid import uuid4

from tests.activemq.parity.deployments import differences
from tests.activemq.parity.deployments import steps as s
from tests.activemq.parity.deployments.clients import Broker, body_of
from tests.activemq.stomp.peer import Rejected
from tests.deployments.model import Step, substituted

PATIENCE_S = 15
_POLL_S = 0.03


class Disagreement(AssertionError):
    pass


@dataclass
class _Consumer:
    step: s.Subscribe
    clients: list  # ActiveMQ's, then quorumq's
    returned: set[str] = field(default_factory=set)  # the bodies that it has given back
    has_browsed: bool = False


class Player:
    """Plays one deployment. `accounts` returns those of quorumq's queues with a given prefix."""

    def __init__(self, activemq: Broker, quorumq: Broker, accounts: Callable[[str], list]) -> None:
        self.played: list[Step] = []
        self._brokers = (activemq, quorumq)
        self._accounts = accounts
        self._prefix = f"d{uuid4().hex[:10]}"
        self._exit = ExitStack()
        self._shared: dict[tuple[str, str], list] = {}
        self._consumers: dict[str, _Consumer] = {}
        self._durables: dict[str, s.Subscribe] = {}
        self._sent: dict[str, s.Send] = {}  # by body
        # A consumer that has left may have prefetched these, which can count as a delivery.
        self._maybe_prefetched: set[str] = set()
        self._undercounted: set[str] = set()

    def play(self, steps: Iterable[Step]) -> None:
        """Raises Disagreement."""
        with self._exit:
            for part in (steps, self._final_steps()):
                for step in part:
                    self.played.append(step)
                    getattr(self, f"_{type(step).__name__.lower()}")(step)
            self._check_accounts()

    def _final_steps(self) -> Iterator[Step]:
        """Empties every queue and durable subscription, to see where each message has ended."""
        for name in list(self._consumers):
            yield s.Receive(name)
            yield s.Disconnect(name)
        reached = {one for sent in self._sent.values() for one in s.reached_by(sent.address)}
        protocols = cycle((s.QPID, s.OPENWIRE))
        readers = [
            s.Subscribe("@-last", one, next(protocols)) for one in s.QUEUES if one in reached
        ]
        for reader in (*readers, *self._durables.values()):
            yield replace(reader, mode="client")
            yield s.Receive(reader.consumer)
            yield s.Settle(reader.consumer, then_browses=True)
            yield s.Disconnect(reader.consumer)
        yield s.Browse(s.DEAD_LETTERS)

    # --- clients

    def _named(self, value):
        return substituted(value, "@", self._prefix)

    def _connect(self, protocol: str, mode: str, client_id: str = "", prefetch=None) -> list:
        clients = []
        for broker in self._brokers:
            clients.append(broker.connect(protocol, mode, self._named(client_id), prefetch))
            self._exit.callback(clients[-1].close)
        return clients

    def _shared_clients(self, protocol: str, mode: str = "auto") -> list:
        if (protocol, mode) not in self._shared:
            self._shared[protocol, mode] = self._connect(protocol, mode)
        return self._shared[protocol, mode]

    def _refusal(self, client, method: str, *arguments) -> str:
        try:
            getattr(client, method)(*self._named(arguments))
        except Rejected as refusal:
            return repr(refusal)
        return ""

    def _on_both(self, clients: list, method: str, *arguments) -> bool:
        """Returns whether the brokers have accepted a call."""
        theirs, ours = (self._refusal(client, method, *arguments) for client in clients)
        if bool(theirs) != bool(ours):
            raise Disagreement(
                f"{method}: ActiveMQ {theirs or 'accepts'}, quorumq {ours or 'accepts'}"
            )
        return not theirs

    def _readers_of(self, destinations: set[str]) -> list[s.Subscribe]:
        readers = (consumer.step for consumer in self._consumers.values())
        return [one for one in readers if s.named_by(one.address) & destinations]

    # --- steps

    def _send(self, step: s.Send) -> None:
        readers = self._readers_of(s.reached_by(step.address))
        if any(_gets_twice(one, step) for one in (*readers, *self._durables.values())):
            return
        own = self._consumers.get(step.through)
        if own and own.step.mode != "transacted":
            step = replace(step, protocol=own.step.protocol, transaction="")
            clients = own.clients
        else:
            clients = self._shared_clients(
                step.protocol, "transacted" if step.transaction else "auto"
            )
        if step.ttl_ms == s.BRIEF_MS and (readers or step.transaction):
            # Its fate would depend on whether it expires before its dispatch or its commit.
            step = replace(step, ttl_ms=s.LONG_MS)
        self._sent |= dict.fromkeys(step.bodies, step)
        self._on_both(clients, "send", replace(step, properties=step.properties | {"run": "@"}))
        if step.ttl_ms == s.BRIEF_MS:
            time.sleep(2 * s.BRIEF_MS / 1000)

    def _subscribe(self, step: s.Subscribe) -> None:
        step = differences.comparable(step)
        rivals = self._readers_of(s.named_by(step.address).intersection(s.QUEUES))
        if step.consumer in self._consumers or not all(_outranks(one, step) for one in rivals):
            return
        if any(_gets_twice(step, one) for one in self._sent.values()):
            return
        clients = self._connect(step.protocol, step.mode, step.consumer, step.prefetch)
        if self._on_both(clients, "subscribe", step):
            self._consumers[step.consumer] = _Consumer(step, clients)
            if step.is_durable:
                self._durables[step.consumer] = step
            return
        self._on_both(clients, "close")

    def _receive(self, step: s.Receive, quiet_s: float = _POLL_S) -> None:
        if (consumer := self._consumers.get(step.consumer)) is None:
            return
        theirs, ours = received = [], []
        for _ in _attempts():
            for client, messages in zip(consumer.clients, received, strict=True):
                while more := client.receive(quiet_s):
                    messages += more
            if _bodies(theirs) == _bodies(ours):
                break
        else:
            raise _disagreement("received", _bodies(theirs), _bodies(ours))
        self._compare_fields(theirs, ours, consumer.step.protocol)
        if self._sequences(theirs, ours) != self._sequences(ours, ours):
            raise _disagreement("order", *([*map(body_of, one)] for one in received))

    def _settle(self, step: s.Settle) -> None:
        consumer = self._consumers.get(step.consumer)
        if consumer is None or consumer.step.mode == "auto":
            return
        reader = consumer.step
        if reader.protocol == s.OPENWIRE and reader.prefetch and step.outcome != "acknowledge":
            return  # The client then miscounts its window, which each broker bounds in its own way.
        is_recovery = step.outcome == "undo" and reader.mode != "transacted"
        if is_recovery and reader.protocol == s.QPID and consumer.has_browsed:
            return  # Qpid JMS 2.9 may then remove the browser from a map while iterating over it.
        bodies = sorted(consumer.clients[0].held())
        if step.is_partial and reader.mode == "individual":
            bodies = bodies[::2]
        if step.outcome != "acknowledge":
            consumer.returned.update(consumer.clients[0].held())
            self._note_prefetched(consumer)
        self._on_both(consumer.clients, "settle", step.outcome, bodies)
        if step.then_browses and reader.address in s.QUEUES and reader.protocol != s.STOMP:
            self._browse_settled(consumer, bodies)

    def _browse_settled(self, consumer: _Consumer, settled: list[str]) -> None:
        """A session sees the effects of its own calls at once, so quorumq goes first, and once."""
        consumer.has_browsed = True
        address = self._named(consumer.step.address)
        ours, theirs = (
            [body for body in _bodies(client.browse(address, "")) if body in settled]
            for client in reversed(consumer.clients)
        )
        if theirs != ours:
            raise _disagreement("browsed after settling", theirs, ours)

    def _disconnect(self, step: s.Disconnect) -> None:
        if (consumer := self._consumers.get(step.consumer)) is None:
            return
        if (consumer.step.protocol, consumer.step.mode) == (s.STOMP, "auto"):
            # Messages on their way to such a consumer are lost with it.
            self._receive(s.Receive(step.consumer), 10 * _POLL_S)
        self._note_prefetched(consumer)
        held = consumer.clients[0].held()
        self._undercounted |= consumer.returned  # ActiveMQ forgets those redeliveries now.
        if differences.undercounts_held(consumer.step, step, self._sends_to(consumer.step)):
            self._undercounted.update(held)
        if differences.looks_prefetched(consumer.step):
            self._maybe_prefetched.update(held)
        if step.cancels_first:
            self._on_both(consumer.clients, "cancel")
        self._on_both(consumer.clients, "close")
        del self._consumers[step.consumer]

    def _browse(self, step: s.Browse) -> None:
        selector = step.selector
        if step.address == s.DEAD_LETTERS:
            selector = f"run = '@' AND ({selector or 'TRUE'})"
        arguments = self._named((step.address, selector))
        for _ in _attempts():
            theirs, ours = (one.browse(*arguments) for one in self._shared_clients(step.protocol))
            if differences.has_same_messages(
                step.address, _bodies(theirs), _bodies(ours), self._sent
            ):
                break
        else:
            raise _disagreement("browsed", _bodies(theirs), _bodies(ours))
        self._compare_fields(theirs, ours, step.protocol, is_browsed=True)

    def _unsubscribe(self, step: s.Unsubscribe) -> None:
        if step.consumer not in self._consumers:
            clients = self._connect(step.protocol, "auto", step.consumer)
            self._on_both(clients, "unsubscribe")
            self._on_both(clients, "close")

    def _delete(self, step: s.Delete) -> None:
        if any(one.address != step.address for one in self._readers_of({step.address})):
            return  # ActiveMQ deletes a queue under a consumer with a wildcard. quorumq refuses.
        # Whether an expired message reaches ActiveMQ.DLQ first is a matter of timing.
        expiring = (one for one in self._sent.values() if one.ttl_ms == s.BRIEF_MS)
        if not any(step.address in s.reached_by(one.address) for one in expiring):
            self._on_both(self._shared_clients(s.OPENWIRE), "delete", step.address)

    # --- comparing

    def _sends_to(self, reader: s.Subscribe) -> list[s.Send]:
        sources = s.named_by(reader.address)
        return [one for one in self._sent.values() if s.reached_by(one.address) & sources]

    def _note_prefetched(self, consumer: _Consumer) -> None:
        sends = self._sends_to(consumer.step)
        if not differences.knows_what_was_seen(consumer.step, sends):
            bodies = {body for one in sends for body in one.bodies}
            self._maybe_prefetched |= bodies.difference(consumer.clients[0].held())

    def _compare_fields(self, theirs, ours, reader: str, *, is_browsed: bool = False) -> None:
        for message in theirs:
            body = body_of(message)
            copies = [copy for copy in ours if body_of(copy) == body]
            found = [self._differing(message, copy, reader, is_browsed) for copy in copies]
            if least := min(found, key=len, default=None):
                raise Disagreement(f"fields: {body} has (ActiveMQ, quorumq) {least}")

    def _differing(self, theirs: dict, ours: dict, reader: str, is_browsed: bool) -> dict:
        body = body_of(theirs)
        is_undercounted = body in self._undercounted and _deliveries(theirs) < _deliveries(ours)
        is_count_open = is_browsed or is_undercounted or body in self._maybe_prefetched
        ignored = dict.fromkeys(("redelivered", "JMSXDeliveryCount") if is_count_open else ())
        sent = self._named(self._sent[body])
        return differences.differing_fields(theirs | ignored, ours | ignored, sent, reader)

    def _sequences(self, messages: list[dict], ours: list[dict]) -> dict[tuple, list[str]]:
        """Groups first deliveries into the sequences whose order JMS guarantees."""
        repeated = self._maybe_prefetched | {body_of(one) for one in ours if one.get("redelivered")}
        sequences = defaultdict(list)
        for message in messages:
            if (body := body_of(message)) not in repeated:
                address = self._sent[body].address
                sequences[address, message["priority"], message.get("persistent")].append(body)
        return sequences

    def _check_accounts(self) -> None:
        """Each message that quorumq counts as dead-lettered must be in ActiveMQ.DLQ."""
        browser = self._shared_clients(s.OPENWIRE)[1]
        counted = sum(account.dead_lettered for account in self._accounts(self._prefix))
        kept = len(browser.browse(s.DEAD_LETTERS, self._named("run = '@'")))
        if counted > kept:
            raise Disagreement(f"accounts: quorumq counts {counted} dead letters and has {kept}")


def _attempts() -> Iterator[None]:
    deadline = time.monotonic() + PATIENCE_S
    pause_s = _POLL_S
    while time.monotonic() < deadline:
        yield
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, 1)
    yield


def _bodies(messages: list[dict]) -> list[str]:
    return sorted(map(body_of, messages))


def _deliveries(message: dict) -> int:
    return message.get("JMSXDeliveryCount") or (2 if message.get("redelivered") else 1)


def _disagreement(subject: str, theirs, ours) -> Disagreement:
    return Disagreement(f"{subject}: ActiveMQ {theirs}, quorumq {ours}")


def _gets_twice(reader: s.Subscribe, sent: s.Send) -> bool:
    """ActiveMQ and its client take a second copy for a duplicate in some cases, but not in all."""
    return len(s.named_by(reader.address) & s.reached_by(sent.address)) > 1


def _outranks(first: s.Subscribe, second: s.Subscribe) -> bool:
    """Returns whether a queue's first consumer gets all of its messages, and the second none."""
    if (
        first.address not in s.QUEUES
        or first.selector
        or {"exclusive", "priority"} & {*second.options}
    ):
        return False
    has_room = first.prefetch is None and first.protocol != s.QPID
    return first.options == {"exclusive": "true"} or (
        first.options == {"priority": 10} and has_room
    )
