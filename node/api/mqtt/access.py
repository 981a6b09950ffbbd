"""Applies the rights and quotas of a user to one MQTT connection."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from node.api.access.admission import Admission
from node.api.access.authors import author_context
from node.api.access.channel_rights import MQTT_PREFIX, ChannelRights
from node.api.access.rules import denied
from node.api.access.ticket import Ticket
from node.api.auth.namespace_usage import NamespaceUsage
from node.api.auth.permissions import Action, AuthMethod
from node.api.auth.quotas import Traffic
from node.api.context import RequestContext
from node.api.mqtt import system_topics
from node.api.mqtt.model import ConnectRequest, MqttMessage
from node.base.background.timing import RETRY_S
from node.base.rpc.errors import RequestRefused
from node.messaging.mqtt.message import common_record
from node.messaging.mqtt.owners.duties import DueWill
from node.messaging.mqtt.publisher import MqttRouter
from node.messaging.mqtt.sessions.service import ROOT_OWNER
from node.store.metadata.security.model import is_user_principal
from node.v1.authors_pb2 import Authorship


@dataclass(slots=True, eq=False, repr=False)
class MqttAccess:
    """Checks a connection's CONNECT, subscriptions, published messages and deliveries.

    The synchronous methods are the fast path, which runs for every message. The coroutines may
    refresh the catalog or wait for a quota, and raise RequestRefused.
    """

    admission: Admission
    usage: NamespaceUsage
    router: MqttRouter
    context: RequestContext
    client_id: str
    namespace: str = field(init=False)
    rights: ChannelRights = field(init=False)
    is_denying: bool = False  # The latest delivery was denied.
    # Rights have changed, so DeliveryQueue must check its waiting messages again.
    has_changed: bool = False
    _seen_changes: int = -1  # the catalog's `access_changes` at the last check; -1 forces one

    def __post_init__(self) -> None:
        self.namespace = self.context.namespace
        self.rights = ChannelRights(
            self.admission, self.context, MQTT_PREFIX, self.namespace, self.client_id
        )

    def renew(self, context: RequestContext) -> None:
        self.context = context
        self.rights.context = context
        self._seen_changes = -1

    async def check_connect(self, request: ConnectRequest) -> ConnectRequest:
        """Returns the request to carry out. The will is checked here so that the client learns of a
        denial, and again when due."""
        certificate = self.context.origin().certificate if self.admission.is_enabled else None
        if certificate and certificate.mqtt_client_id not in ("", self.client_id):
            refused = denied(f"the certificate is for the client id {certificate.mqtt_client_id!r}")
            self.admission.record_denial("MqttConnect", self.context, refused)
            raise refused
        await self.rights.require_connect("MqttConnect")
        await self.admission.await_forwards(self.context)
        if request.will is not None:
            if self._is_discarded(request.will.message):
                return request._replace(will=None)
            await self.require_publishing(request.will.message, "MqttConnect")
        return request

    def _is_discarded(self, message: MqttMessage) -> bool:
        """Returns whether this is a Mosquitto bridge's state notification that it may not publish.
        Bridges send these by default, and could never connect if that were an error."""
        is_state = message.topic == f"{system_topics.PREFIX}connection/{self.client_id}/state"
        return is_state and not self.rights.may_publish(message.topic)

    def watch(self, changed: Callable[[], None]) -> None:
        """Calls `changed` whenever the rights may have changed, until `unwatch`."""
        self.admission.watchers[changed] = None

    def unwatch(self, changed: Callable[[], None]) -> None:
        self.admission.watchers.pop(changed, None)

    def may_receive(self, topic: str, queue: str = "") -> bool:
        self.is_denying = not self.rights.may_receive(topic, queue)
        return not self.is_denying

    async def check_subscribe(self, topic_filter: str) -> None:
        await self.rights.require(Action.CONSUME, topic_filter, "MqttSubscribe")

    def admit_quickly(self, message: MqttMessage) -> bool:
        """Charges a published message. Returns False if only `admit` can decide on it."""
        if message.topic in system_topics.TOPICS or self._storage_refusal(message) is not None:
            return False
        if self.context.authorizer is None:
            return True
        principal = self.context.principal
        is_allowed = self.rights.may_publish(message.topic) and not self._directs_reply(message)
        if not is_allowed or self.admission.quotas.wait_s(principal, Traffic.PRODUCE):
            return False
        self.admission.quotas.charge(principal, Traffic.PRODUCE, _size(message))
        return True

    async def admit(self, message: MqttMessage) -> bool:
        """Returns False for a message that is to be acknowledged without being published."""
        if self._is_discarded(message):
            return False
        await self.require_publishing(message, "MqttPublish")
        if (refused := self._storage_refusal(message)) is not None:
            raise refused
        quotas = self.admission.quotas
        for pause_s in quotas.pauses(self.context.principal, Traffic.PRODUCE, _size(message)):
            await asyncio.sleep(pause_s)
            await self.require_publishing(message, "MqttPublish")
        return True

    def charge_copies(self, message: MqttMessage, copies: int) -> None:
        """Charges the stored copies beyond the first, which admission has covered."""
        if copies > 1:
            size = (copies - 1) * _size(message)
            self.admission.quotas.charge(self.context.principal, Traffic.PRODUCE, size)

    async def require_publishing(self, message: MqttMessage, operation: str) -> None:
        if message.topic in system_topics.TOPICS:
            raise denied(f"only the broker publishes at {message.topic}")
        await self.rights.require(Action.PRODUCE, message.topic, operation)
        if self.context.authorizer is not None and self._directs_reply(message):
            # The rule on reply addresses reads records, so it gets one with just the address.
            address = MqttMessage(message.topic, response_topic=message.response_topic)
            record = common_record(address).SerializeToString()
            rule = partial(self.admission.reply_rule.check_record, record)
            ticket = Ticket(operation, self.context, self.context.origin())
            await self.admission.authorize(ticket, f"{self.namespace}/", rule)

    def _directs_reply(self, message: MqttMessage) -> bool:
        """Returns whether the response topic needs a right of its own. Behind a mapping, a
        responder of another protocol takes it for the name of a queue or an exchange."""
        return message.response_topic is not None and self.router.topics.are_needed(
            self.namespace, message._replace(retain=False)
        )

    def _storage_refusal(self, message: MqttMessage) -> RequestRefused | None:
        """Returns the refusal of a full namespace, which still accepts messages that it will not
        store and deletions of retained messages."""
        namespace = self.namespace
        router = self.router
        try:
            self.usage.check(f"{namespace}/")
        except RequestRefused as refused:
            is_deletion = message.retain and not message.payload
            may_be_queued = router.matcher.may_match(namespace, message)
            if not is_deletion and (may_be_queued or router.topics.are_needed(namespace, message)):
                return refused
        return None

    def delivery_pause_s(self) -> float:
        """Returns how long the next delivery must wait, and sets `has_changed`."""
        if self.context.authorizer is None:
            return 0.0
        if self._seen_changes != self.admission.catalog.access_changes:
            self.has_changed = True
            if self.admission.is_loading(self.context.principal):  # Its rights are not known yet.
                return RETRY_S
            self._seen_changes = self.admission.catalog.access_changes
        return self.admission.quotas.wait_s(self.context.principal, Traffic.CONSUME)

    def charge_delivery(self, message: MqttMessage) -> None:
        if self.context.authorizer is not None:
            self.admission.quotas.charge(self.context.principal, Traffic.CONSUME, _size(message))


async def admit_will(
    admission: Admission,
    usage: NamespaceUsage,
    router: MqttRouter,
    will: DueWill,
    message: MqttMessage,
) -> None:
    """Raises RequestRefused unless the author of a will may still publish it."""
    stored = Authorship.FromString(will.data)
    if not stored.HasField("author"):  # Earlier releases stored only the name of a user.
        if will.owner == ROOT_OWNER or not is_user_principal(will.owner):
            return
        stored.author.name = will.owner
        stored.author.method = AuthMethod.PASSWORD
    # The revocation that ended the connection may not be here yet.
    await admission.refresh_rights()
    context = author_context(admission, stored.author, stored.user_number)
    context.namespace = will.namespace
    access = MqttAccess(admission, usage, router, context, will.client_id)
    await access.require_publishing(message, "MqttWill")


def _size(message: MqttMessage) -> int:
    """Returns the size that counts against quotas."""
    size = len(message.topic) + len(message.payload)
    size += sum(len(name) + len(value) for name, value in message.user_properties)
    optional_fields = (message.content_type, message.response_topic, message.correlation_data)
    return size + sum(map(len, filter(None, optional_fields)))
