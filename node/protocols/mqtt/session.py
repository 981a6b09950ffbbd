"""Executes the packets of a connected client, and sends its deliveries.

In either direction, a PUBLISH gets no answer at QoS 0, and PUBACK at QoS 1. At QoS 2, the receiver
answers PUBREC, the sender *releases* the packet id with PUBREL, and the receiver ends with PUBCOMP.

The parser splits a long SUBSCRIBE or UNSUBSCRIBE into *parts*, which share one reply.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Sequence
from typing import Any, NamedTuple, Protocol

from node.api.admin.connections.calls import ClientActivity
from node.api.mqtt.client import MqttClient
from node.api.mqtt.model import MqttMessage, Receiver, SubscribeRequest
from node.base.filters.topic_filters import (
    TOPIC_BYTES_MAX,
    TOPIC_LEVELS_MAX,
    filter_fault,
    split_shared,
)
from node.base.rpc.errors import RequestRefused
from node.protocols.connection.intake import Intake
from node.protocols.connection.login import Login
from node.protocols.connection.server import ProtocolServer
from node.protocols.mqtt.encoder import PINGRESP, Encoder
from node.protocols.mqtt.handshake import RECEIVE_MAX
from node.protocols.mqtt.messages import TopicAliases, message_in, ttl_ms_of
from node.protocols.mqtt.packets import (
    Acknowledgement,
    Kind,
    Packet,
    Publish,
    Subscribe,
    Unsubscribe,
)
from node.protocols.mqtt.reasons import MqttError, Reason, error_of, protocol_error

# The later packets of a connection wait for such a coroutine.
Blocking = Coroutine[Any, Any, None]

_DELIVERIES_PER_TURN = 512
_PROPERTIES_PER_DELIVERY = 8  # This many cost as much as a delivery.
_NOT_FOUND = MqttError(Reason.PACKET_IDENTIFIER_NOT_FOUND, "")
_ANSWER_BY_QOS = (None, Kind.PUBACK, Kind.PUBREC)
_FIRST_ERROR_CODE = 0x80


class Host(Receiver, Protocol):
    """Describes an `MqttConnection` to the parts that execute its packets."""

    server: ProtocolServer
    intake: Intake
    login: Login
    activity: ClientActivity

    @property
    def account(self) -> str: ...

    @property
    def is_taking(self) -> bool: ...

    @property
    def is_writable(self) -> bool: ...

    def new_login(self) -> Login: ...

    def on_logged_in(self) -> None: ...

    def on_connected(self, connack: bytes) -> None: ...

    def send(self, packet: bytes) -> None: ...

    def take_subscribes(self) -> list[Subscribe]: ...

    def count_error(self, error: MqttError) -> None: ...

    def advance_soon(self) -> None: ...

    def end_input(self) -> None: ...

    def fail(self, failure: Exception) -> None: ...


class _Answer(NamedTuple):
    """A pending reply to a PUBLISH or PUBREL."""

    outcome: asyncio.Future[Any] | MqttError | None  # None is an immediate success.
    kind: Kind | None  # None at QoS 0, where nothing is sent.
    packet_id: int
    size: int  # The bytes that count in the connection's backlog until the reply.


class Session:
    """Translates one connection's packets into calls of its `MqttClient`, and back.

    Messages are stored concurrently. `answers` keeps their acknowledgements in order of arrival.
    """

    def __init__(self, connection: Host, client: MqttClient, encoder: Encoder) -> None:
        self.client = client
        self.answers: list[_Answer] = []
        self._connection = connection
        self._encoder = encoder
        self._time = connection.server.node.api.time
        self._aliases = TopicAliases()
        self._is_subscribing = False  # Clients expect SUBACK before the first message.
        # These collect the answer to the parts of a SUBSCRIBE or UNSUBSCRIBE.
        self._reason_codes = b""
        self._first_problem = ""
        self._refusal = ""  # Many clients ignore the codes of SUBACK, so operators see the latest.
        self._was_last_too_large = False  # The latest message was too large for the client.
        # The ids of QoS 2 messages that await PUBREL. In MQTT 5.0, they count toward RECEIVE_MAX.
        self._awaiting_pubrel: set[int] = set()

    def execute(self, packet: Packet, size: int) -> Blocking | None:
        """Raises MqttError or RequestRefused, either of which ends the connection."""
        if isinstance(packet, Publish):
            return self._publish(packet, size)
        self.client.check_held()
        if isinstance(packet, Acknowledgement):
            return self._acknowledge(packet)
        if isinstance(packet, Subscribe):
            return self._subscribe(packet)
        if isinstance(packet, Unsubscribe):
            return self._unsubscribe(packet)
        self._connection.send(PINGRESP)
        return None

    def wait_reason(self) -> str:
        if self._is_subscribing:
            return "its SUBSCRIBE waits for the cluster"
        if self._was_last_too_large:
            return "its latest message exceeded the client's Maximum Packet Size, and was discarded"
        return self.client.wait_reason() or self._refusal

    # --- messages from the client

    def _publish(self, packet: Publish, size: int) -> Blocking | None:
        topic = packet.topic
        expires_at_ms = 0
        if packet.properties:
            topic = self._aliases.topic_of(packet)
            if ttl_ms := ttl_ms_of(packet):
                expires_at_ms = self._time.date_ms() + ttl_ms
        if not packet.qos:
            self._connection.activity.sends_unconfirmed = True
        elif self._encoder.is_v5:
            self._check_receive_max(packet)
        try:
            message = message_in(packet, topic, self.client.client_id, expires_at_ms)
            is_repeat = packet.qos == 2 and self.client.duplicates.is_repeat(
                packet.packet_id, packet.is_duplicate
            )
            if not (is_repeat or self.client.admit_quickly(message)):
                return self._publish_later(packet, message, size)
            self._store(packet, message, size)
        except (MqttError, RequestRefused) as failure:
            self._queue_publish_answer(packet, error_of(failure), size)
        return None

    async def _publish_later(self, packet: Publish, message: MqttMessage, size: int) -> None:
        try:
            if await self.client.admit(message):
                self._store(packet, message, size)
            else:
                self._queue_publish_answer(packet, None, size)
        except RequestRefused as refused:
            self._queue_publish_answer(packet, error_of(refused), size)

    def _store(self, packet: Publish, message: MqttMessage, size: int) -> None:
        outcome = self.client.publish(message, packet.packet_id, packet.is_duplicate)
        self._queue_publish_answer(packet, outcome, size)

    def _check_receive_max(self, packet: Publish) -> None:
        """Enforces RECEIVE_MAX, counting QoS 2 only. An excess at QoS 1 merely has to wait."""
        if (
            len(self._awaiting_pubrel) >= RECEIVE_MAX
            and packet.packet_id not in self._awaiting_pubrel
        ):
            text = f"more than {RECEIVE_MAX} messages are unacknowledged"
            raise MqttError(Reason.RECEIVE_MAXIMUM_EXCEEDED, text)
        if packet.qos == 2:
            self._awaiting_pubrel.add(packet.packet_id)

    def _queue_publish_answer(
        self, packet: Publish, outcome: asyncio.Future[Any] | MqttError | None, size: int
    ) -> None:
        """Queues the reply to a PUBLISH. Raises an error that the reply cannot express."""
        if packet.qos or outcome is not None:
            kind = _ANSWER_BY_QOS[packet.qos]
            if isinstance(outcome, MqttError) and not self._can_answer(kind, outcome):
                raise outcome
            self._queue_answer(_Answer(outcome, kind, packet.packet_id, size))

    def _queue_answer(self, answer: _Answer) -> None:
        self.answers.append(answer)
        self._connection.intake.hold_command(answer.size)
        if isinstance(answer.outcome, asyncio.Future):
            answer.outcome.add_done_callback(self._on_outcome)
        else:
            self._send_answers()

    def _on_outcome(self, outcome: asyncio.Future[Any]) -> None:
        if not outcome.cancelled():
            outcome.exception()  # Otherwise asyncio would log the error of an abandoned answer.
        was_full = len(self.answers) >= RECEIVE_MAX
        self._send_answers()
        # The connection waits either for room among the answers, or for the last one to close.
        if was_full or not (self.answers or self._connection.is_taking):
            self._connection.advance_soon()

    def _send_answers(self) -> None:
        """Sends the finished answers, up to the first whose outcome is still pending."""
        answers = self.answers
        connection = self._connection
        while answers:
            outcome, kind, packet_id, size = answers[0]
            if isinstance(outcome, asyncio.Future):
                if not outcome.done():
                    return
                outcome = _error_in(outcome, kind)
            answers.pop(0)
            connection.intake.release_command(size)
            if outcome is not None and outcome is not _NOT_FOUND:
                if outcome.is_by_content and not self._encoder.is_v5:
                    # As in Mosquitto, it is acknowledged. The client would otherwise repeat it
                    # after a close, or keep it in its window, and stop its later messages.
                    self._refusal = f"a message was refused: {outcome}"
                elif not self._can_answer(kind, outcome):
                    self.abandon_answers()  # A later one would overtake this message.
                    connection.fail(outcome)
                    return
                connection.count_error(outcome)
                self._awaiting_pubrel.discard(packet_id)
            if kind is not None:
                connection.send(self._encoder.acknowledgement(kind, packet_id, outcome))

    def _can_answer(self, kind: Kind | None, error: MqttError) -> bool:
        """Returns whether a reason code can report the error. If not, the connection must close."""
        return self._encoder.is_v5 and kind in (Kind.PUBACK, Kind.PUBREC) and error.is_answerable

    def abandon_answers(self) -> None:
        while self.answers:
            self._connection.intake.release_command(self.answers.pop().size)

    def _acknowledge(self, packet: Acknowledgement) -> Blocking | None:
        kind, packet_id, reason = packet
        if kind is Kind.PUBACK:
            self.client.acknowledge(packet_id)
        elif kind is Kind.PUBCOMP:
            self.client.complete(packet_id)
        elif kind is Kind.PUBREL:
            if (storing := self.client.duplicates.storing(packet_id)) is not None:
                return self._release_later(storing, packet_id)
            self._release(packet_id)
        # Only PUBREC remains. With an error, it ends the delivery.
        elif reason >= _FIRST_ERROR_CODE:
            self.client.acknowledge(packet_id)
        elif not self.client.mark_received(packet_id):
            self._connection.send(self._encoder.acknowledgement(Kind.PUBREL, packet_id, _NOT_FOUND))
        return None

    def _release(self, packet_id: int) -> None:
        self._awaiting_pubrel.discard(packet_id)
        self._queue_answer(
            _Answer(self.client.duplicates.release(packet_id), Kind.PUBCOMP, packet_id, 0)
        )

    async def _release_later(self, storing: asyncio.Future[Any], packet_id: int) -> None:
        """Handles a PUBREL that has arrived before its message is stored."""
        await asyncio.wait([storing])
        self._release(packet_id)

    # --- subscriptions

    def _subscribe(self, packet: Subscribe) -> Blocking:
        packets = [packet]
        if self.client.has_many_stored_filters:
            packets += self._connection.take_subscribes()
        requests = [request for part in packets for request in part.requests]
        faults = [_subscription_fault(request) for request in requests]
        valid = [request for request, fault in zip(requests, faults, strict=True) if fault is None]
        self._is_subscribing = True
        if not self.answers:
            self.client.listen_early(valid)
        return self._complete_subscribe(packets, valid, faults)

    async def _complete_subscribe(
        self,
        packets: list[Subscribe],
        valid: list[SubscribeRequest],
        faults: list[MqttError | None],
    ) -> None:
        """Subscribes, and sends SUBACK. `faults` has an entry for each request in `packets`, which
        is None for those in `valid`."""
        outcomes = iter(await self.client.subscribe(valid))
        results: list[int | MqttError] = []
        for fault in faults:
            outcome = fault or next(outcomes)
            if isinstance(outcome, int):
                results.append(outcome)
            elif (error := error_of(outcome)).is_answerable:
                self._connection.count_error(error)
                results.append(error)
            else:
                raise error
        for packet in packets:
            self._answer_part(Kind.SUBACK, packet, results[: len(packet.requests)])
            del results[: len(packet.requests)]
        if packets[-1].is_last:
            self._is_subscribing = False
            self._connection.wake()

    async def _unsubscribe(self, packet: Unsubscribe) -> None:
        faults = [_filter_fault(topic_filter) for topic_filter in packet.filters]
        existed = await self.client.unsubscribe(packet.filters)
        codes = [
            Reason.SUCCESS if did_exist else Reason.NO_SUBSCRIPTION_EXISTED for did_exist in existed
        ]
        results = [fault or code for fault, code in zip(faults, codes, strict=True)]
        self._answer_part(Kind.UNSUBACK, packet, results)

    def _answer_part(
        self, kind: Kind, part: Subscribe | Unsubscribe, results: Sequence[int | MqttError]
    ) -> None:
        """Collects the results of one part of a packet, and replies after the last part."""
        problems = (str(result) for result in results if isinstance(result, MqttError))
        self._first_problem = self._first_problem or next(problems, "")
        self._reason_codes += bytes(
            result.reason if isinstance(result, MqttError) else result for result in results
        )
        if part.is_last:
            answer = self._encoder.outcomes(
                kind, part.packet_id, self._reason_codes, self._first_problem
            )
            self._connection.send(answer)
            if kind is Kind.SUBACK and self._first_problem:
                self._refusal = f"a subscription was refused: {self._first_problem}"
            self._reason_codes = b""
            self._first_problem = ""

    # --- messages to the client

    def deliver(self) -> None:
        """Sends what the session has ready, while the client reads it."""
        connection = self._connection
        client = self.client
        now_ms = self._time.now_ms()
        allowance = _DELIVERIES_PER_TURN
        while connection.is_writable and not self._is_subscribing:
            if allowance <= 0:
                connection.wake()
                return
            if (delivery := client.next_delivery(now_ms)) is None:
                return
            allowance -= 1
            if (message := delivery.message) is None:  # The client has sent PUBREC for it.
                connection.send(self._encoder.acknowledgement(Kind.PUBREL, delivery.packet_id))
                continue
            allowance -= len(message.user_properties) // _PROPERTIES_PER_DELIVERY
            expires_at_ms = message.expires_at_ms
            sent_ms = self._time.now_after_ms(expires_at_ms) if expires_at_ms else now_ms
            packet = self._encoder.publish(delivery, sent_ms)
            self._was_last_too_large = not packet
            if packet:
                connection.send(packet)
            elif message.qos:  # The specification treats a message that is too large as delivered.
                client.acknowledge(delivery.packet_id)


def _error_in(outcome: asyncio.Future[Any], kind: Kind | None) -> MqttError | None:
    if outcome.cancelled():
        return MqttError(Reason.SERVER_SHUTTING_DOWN, "the node is shutting down")
    if (failure := outcome.exception()) is not None:
        return error_of(failure)
    return _NOT_FOUND if kind is Kind.PUBCOMP and not outcome.result() else None


def _filter_fault(text: str) -> MqttError | None:
    """Returns why a filter exceeds a limit. Raises MqttError if it violates the protocol."""
    if fault := filter_fault(text):
        if len(text.encode()) > TOPIC_BYTES_MAX or text.count("/") >= TOPIC_LEVELS_MAX:
            return MqttError(Reason.TOPIC_FILTER_INVALID, fault)
        raise protocol_error(fault)
    return None


def _subscription_fault(request: SubscribeRequest) -> MqttError | None:
    if request.no_local and split_shared(request.filter)[0]:
        raise protocol_error("a shared subscription cannot have the option No Local")
    return _filter_fault(request.filter)
