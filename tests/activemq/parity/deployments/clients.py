"""Gives ActiveMQ's JMS client, Qpid JMS and stomp.py one interface. A refusal raises Rejected.

A received message is a dictionary of its properties, its fields under the names of STOMP's headers,
and its body as `text` or `bytes`.
"""

from __future__ import annotations

import json
import socket
import time
from contextlib import suppress
from dataclasses import dataclass
from urllib.parse import quote, urlencode

import stomp
from stomp.exception import NotConnectedException

from tests.activemq.parity.deployments import steps as s
from tests.activemq.stomp.peer import PATIENCE_S, Peer, Rejected

_SUBSCRIPTION = "kept"
_JMS_MODES = {"transacted": 0, "auto": 1, "client": 2}
_INDIVIDUAL_MODES = {s.OPENWIRE: 4, s.QPID: 101}
_QPID_OUTCOMES = {"acknowledge": 0, "reject": 2, "release": 3, "fail": 4}
_STOMP_MODES = {"auto": "auto", "client": "client"}
_STOMP_FIELDS = {"JMSType": "type", "JMSCorrelationID": "correlation-id"}
_URLS = {
    s.QPID: "amqp://{}?jms.forceSyncSend=true",
    s.OPENWIRE: (
        "tcp://{}?jms.alwaysSyncSend=true&jms.redeliveryPolicy.maximumRedeliveries=-1"
        "&jms.redeliveryPolicy.initialRedeliveryDelay=0&jms.redeliveryPolicy.redeliveryDelay=0"
    ),
}


@dataclass(frozen=True)
class Broker:
    endpoints: dict[str, str]  # by protocol
    control_port: int  # of the JVM that runs the JMS clients

    def connect(self, protocol, mode="auto", client_id="", prefetch=None):
        if protocol == s.STOMP:
            return StompClient(self, mode, client_id)
        return JmsClient(self, protocol, mode, client_id, prefetch)


def body_of(message) -> str:
    return message.get("text", message.get("bytes"))


def _with_options(address: str, options) -> str:
    return f"{address}?{urlencode(options, quote_via=quote)}" if options else address


class JmsClient:
    """Drives a RemoteClient in java/src/deployments/."""

    def __init__(self, broker, protocol, mode, client_id, prefetch) -> None:
        self._protocol = protocol
        self._mode = mode
        self._received = 0
        self._held: dict[int, str] = {}  # the bodies of unsettled messages, by index
        with socket.create_connection(("127.0.0.1", broker.control_port), 2 * PATIENCE_S) as opened:
            self._lines = opened.makefile("rw", encoding="utf-8")
        url = _URLS[protocol].format(broker.endpoints[protocol])
        if client_id:
            url += f"&jms.clientID={client_id}"
        if prefetch is not None:
            url += f"&jms.prefetchPolicy.all={prefetch}"
        self._call("connect", url=url, mode=_JMS_MODES.get(mode, _INDIVIDUAL_MODES[protocol]))

    def _call(self, call: str, **fields) -> list[dict]:
        print(json.dumps({"call": call, **fields}), file=self._lines, flush=True)
        response = json.loads(self._lines.readline())
        if "error" in response:
            raise Rejected(response["error"])
        return response["messages"]

    def send(self, step: s.Send) -> None:
        for body in step.bodies:
            content = {
                "body": body,
                "binary": step.is_binary,
                "persistent": step.is_persistent,
                "anonymous": step.is_anonymous,
                "hasId": step.has_id,
                "priority": step.jms_priority,
                "ttlMs": step.ttl_ms,
                "properties": step.properties,
            }
            self._call(
                "send", destination=_with_options(step.address, step.options), content=content
            )
        if step.transaction:
            self._call(step.transaction)

    def subscribe(self, step: s.Subscribe) -> None:
        options = {f"consumer.{name}": value for name, value in step.options.items()}
        self._call(
            "subscribe",
            destination=_with_options(step.address, options),
            selector=step.selector or None,
            durable=_SUBSCRIPTION if step.is_durable else None,
            noLocal=step.is_no_local,
        )

    def receive(self, timeout_s: float) -> list[dict]:
        """Returns the next message, or none."""
        messages = self._call("receive", timeoutMs=round(1000 * timeout_s))
        for message in messages:
            self._held[self._received] = body_of(message)
            self._received += 1
        return messages

    def settle(self, outcome: str, bodies: list[str]) -> None:
        """An outcome that the client or its mode lacks becomes a recovery or a rollback."""
        has_outcome = outcome == "acknowledge" or (self._protocol == s.QPID and outcome != "undo")
        if has_outcome and self._mode != "transacted":
            indexes = [index for index, body in self._held.items() if body in bodies]
            for index in indexes:
                del self._held[index]
            for index in indexes if self._mode == "individual" else indexes[-1:]:
                self._call("acknowledge", index=index, outcome=_QPID_OUTCOMES[outcome])
            return
        self._held.clear()
        if outcome == "acknowledge":
            self._call("commit")
        elif outcome == "reject" and self._protocol == s.OPENWIRE:
            self._call("poison")
        else:
            self._call("undo")

    def held(self) -> list[str]:
        return list(self._held.values())

    def browse(self, address: str, selector: str) -> list[dict]:
        return self._call("browse", destination=address, selector=selector or None)

    def cancel(self) -> None:
        self._call("cancel")

    def unsubscribe(self) -> None:
        self._call("unsubscribe", durable=_SUBSCRIPTION)

    def delete(self, address: str) -> None:
        self._call("delete", destination=address)

    def close(self) -> None:
        if not self._lines.closed:
            with self._lines:
                self._call("close")


class StompClient:
    def __init__(self, broker, mode, client_id) -> None:
        host, port = broker.endpoints[s.STOMP].split(":")
        connection = stomp.Connection12([(host, int(port))], auto_content_length=False)
        self._peer = Peer(connection, headers={"client-id": client_id} if client_id else {})
        self._mode = mode
        self._held = []
        self._is_closed = False

    def _begin(self, is_wanted: bool) -> dict[str, str]:
        return {"transaction": self._peer.call("begin")} if is_wanted else {}

    def send(self, step: s.Send) -> None:
        headers = {"persistent": step.is_persistent, "priority": step.jms_priority}
        headers |= {_STOMP_FIELDS.get(name, name): one for name, one in step.properties.items()}
        if "JMSReplyTo" in headers:
            headers["reply-to"] = _stomp_address(headers.pop("JMSReplyTo"))
        if step.ttl_ms:
            headers["expires"] = round(1000 * time.time()) + step.ttl_ms
        headers = {name: json.dumps(value).strip('"') for name, value in headers.items()}
        address = _with_options(_stomp_address(step.address), step.options)
        within = self._begin(bool(step.transaction))
        for body in step.bodies:
            length = {"content-length": len(body)} if step.is_binary else {}
            self._peer.call("send", address, body, headers=headers | length | within)
        if within:
            self._peer.call("commit" if step.transaction == "commit" else "abort", **within)

    def subscribe(self, step: s.Subscribe) -> None:
        headers = {f"activemq.{name}": value for name, value in step.options.items()}
        headers = step.stomp_headers | headers
        if step.selector:
            headers["selector"] = _stomp_selector(step.selector)
        if step.is_durable:
            headers["activemq.subscriptionName"] = _SUBSCRIPTION
        if step.is_no_local:
            headers["activemq.noLocal"] = "true"
        mode = _STOMP_MODES.get(self._mode, "client-individual")
        self._peer.subscribe(_stomp_address(step.address), mode, headers=headers)

    def receive(self, timeout_s: float) -> list[dict]:
        frames = self._peer.poll(timeout_s)
        self._held += frames
        return list(map(_described, frames))

    def settle(self, outcome: str, bodies: list[str]) -> None:
        """STOMP cannot return a message, so one that is not acknowledged or rejected stays held."""
        frames = [frame for frame in self._held if frame.body in bodies]
        is_final = outcome in ("acknowledge", "reject")
        # ActiveMQ refuses a NACK in a transaction.
        within = self._begin(self._mode == "transacted" and outcome != "reject")
        if is_final or within:
            is_cumulative = self._mode == "client" and outcome == "acknowledge"
            for frame in frames[-1:] if is_cumulative else frames:
                self._peer.settle("nack" if outcome == "reject" else "ack", frame, **within)
        if within:
            self._peer.call("commit" if is_final else "abort", **within)
        if is_final:
            self._held = [frame for frame in self._held if frame.body not in bodies]

    def held(self) -> list[str]:
        return [frame.body for frame in self._held]

    def browse(self, address: str, selector: str) -> list[dict]:
        headers = {"selector": _stomp_selector(selector)} if selector else {}
        self._peer.subscribe(_stomp_address(address), browser="true", headers=headers)
        found = []
        while (frame := self._peer.take()[0]).headers.get("browser") != "end":
            found.append(_described(frame))
        self.cancel()
        return found

    def cancel(self) -> None:
        self._peer.call("unsubscribe", "1")

    def unsubscribe(self) -> None:
        self._peer.call("unsubscribe", "1", headers={"activemq.subscriptionName": _SUBSCRIPTION})

    def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            with suppress(NotConnectedException):
                self._peer.close()


def _stomp_address(address: str) -> str:
    return address.replace("queue://", "/queue/").replace("topic://", "/topic/")


def _stomp_selector(text: str) -> str:
    """Only STOMP's selectors convert strings to numbers. ActiveMQ caches them by their text, so an
    equal selector of a JMS client, even in another deployment, would begin to convert too."""
    return f"({text})"


def _described(frame) -> dict:
    fields = dict(frame.headers)
    fields["bytes" if "content-length" in fields else "text"] = frame.body
    for name in ("message-id", "ack", "subscription", "content-length"):
        fields.pop(name, None)
    return fields
