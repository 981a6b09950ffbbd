"""Wraps paho's client in blocking calls. Its thread answers the broker's packets."""

from __future__ import annotations

from queue import Queue
from urllib.parse import urlsplit

from paho.mqtt import client as paho
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

PATIENCE_S = 60


def properties(packet_type: int, **values) -> Properties:
    result = Properties(packet_type)
    for key, value in values.items():
        setattr(result, key, value)
    return result


class Device:
    """Connects to a node's `mqtt_url` or `mqtt_websocket_url`, and does not reconnect.

    `version` is 4 for MQTT 3.1.1. `will` and `tls` are the arguments of `will_set` and `tls_set`.
    A refused connection raises ConnectionError.
    """

    def __init__(
        self, url, client_id="", *, version=5, persistent=False, will=None, login=None, tls=None
    ):
        address = urlsplit(url)
        self._is_v5 = version == 5
        self.paho = client = paho.Client(
            paho.CallbackAPIVersion.VERSION2,
            client_id,
            None if self._is_v5 else not persistent,
            protocol=paho.MQTTProtocolVersion(version),
            transport="websockets" if address.scheme.startswith("ws") else "tcp",
            reconnect_on_failure=False,
        )
        self._messages, self._answers, self._ends = Queue(), Queue(), Queue()
        client.on_message = lambda _client, _data, message: self._messages.put(message)
        client.on_connect = lambda _client, _data, *connack: self._answers.put(connack)
        client.on_subscribe = lambda _client, _data, _id, codes, _: self._answers.put(codes)
        client.on_disconnect = lambda _client, _data, _flags, reason, _: self._ends.put(reason)
        if will:
            client.will_set(**will)
        if login:
            client.username_pw_set(*login)
        if tls:
            client.tls_set(**tls)
        options = {}
        if self._is_v5 and persistent:
            expiry = properties(PacketTypes.CONNECT, SessionExpiryInterval=3_600)
            options = {"clean_start": False, "properties": expiry}
        client.connect(address.hostname, address.port, **options)
        client.loop_start()
        flags, reason, _ = self._answers.get(timeout=PATIENCE_S)
        if reason.is_failure:
            self.close()
            raise ConnectionError(str(reason))
        self.is_present = flags.session_present

    def __enter__(self):
        return self

    def __exit__(self, *_exception):
        self.close()

    def close(self):
        self.paho.disconnect()
        self.paho.loop_stop()

    def subscribe(self, topic_filter, qos=1):
        """Returns the granted QoS, or the reason code."""
        self.paho.subscribe(topic_filter, qos)
        return self._answers.get(timeout=PATIENCE_S)[0].value

    def publish(self, topic, *payloads, qos=1, retain=False, **values):
        """Returns when all messages are acknowledged. `values` are properties, by paho's names."""
        stated = properties(PacketTypes.PUBLISH, **values) if values else None
        for sent in [self.paho.publish(topic, one, qos, retain, stated) for one in payloads]:
            sent.wait_for_publish(PATIENCE_S)
            assert sent.is_published()

    def take(self, count=1):
        return [self._messages.get(timeout=PATIENCE_S) for _ in range(count)]

    def payloads(self, count):
        return [message.payload for message in self.take(count)]

    def closing(self):
        """Waits until the connection has ended, and returns the reason code."""
        return self._ends.get(timeout=PATIENCE_S).value
