"""Creates the resources of both teams, changes the user's rights, and judges what it has done."""

import asyncio
import base64
import re
from contextlib import suppress

from node.api.records import encode_batch
from node.api.topics.groups import CommittedOffset, MemberClaim
from node.base.rpc.errors import RequestRefused
from node.base.rpc.produce_request import ReceivedProduce
from node.protocols.amqp import methods as m
from node.server.http_port import HttpPort
from node.store.metadata.listing import topic_rows
from node.store.metadata.topics.names import escape
from node.v1 import wire_pb2 as wire
from quorumq.v1 import admin_pb2 as admin
from quorumq.v1 import messaging_pb2 as messaging
from quorumq.v1 import queues_pb2 as queues
from quorumq.v1 import routing_pb2 as routing
from quorumq.v1 import schedules_pb2 as schedules
from quorumq.v1.records_pb2 import Header, Record
from quorumq.v1.transactions_pb2 import OpenTransactionalProducerRequest
from tests.simulation.api.secured import Secured, caller, root
from tests.simulation.groups.harness import controller_of, coordinator_for
from tests.simulation.openwire.client import JmsClient
from tests.simulation.protocol_servers import NO_PORT, server_parts
from tests.simulation.rights.channels import LENT, LENT_MARKERS, MQTT, REDIS, ChannelUsers
from tests.simulation.rights.names import EXISTING, HIDDEN
from tests.simulation.stomp.client import StompClient, StompFailure

USER = "shop"
PROBE = "probe"  # No random command names this queue or channel.
_FIXED_RIGHTS = (
    *("produce default/lent.requests", "produce transactional-id:shop.*"),
    f"produce {MQTT}lent/requests",
)
_WHOLE_LOG, _EU = "consume default/lent.log", "consume default/lent.log eu"
_JOBS = ("consume default/lent.jobs", "consume default/lent.jobs queue")
_BOTH = ("produce", "consume")
# The user holds each of these with the given probability.
_CHANGING_RIGHTS = {
    "admin default/shop.*": 0.85,
    _EU: 0.7,
    _WHOLE_LOG: 0.15,
    **dict.fromkeys(_JOBS, 0.3),
    **dict.fromkeys(("produce default/lent.log", "produce default/lent.jobs"), 0.4),
    "describe default/lent.*": 0.3,
    f"produce default/{PROBE}": 0.6,
    f"consume default/{PROBE}": 0.4,
    f"consume default/{PROBE} queue": 0.4,
    f"admin {MQTT}${{user}}/#": 0.85,
    f"admin {REDIS}${{user}}/*": 0.85,
    **{f"{action} {lent}": 0.5 for action in _BOTH for lent in LENT.values()},
    **{f"{action} {prefix}{PROBE}": 0.6 for action in _BOTH for prefix in LENT},
    **{f"consume {prefix}lent/eu": 0.5 for prefix in LENT},
}
# The user also has each of these at times. It is listed with the rights that it takes away.
_DENIES = {
    "deny consume default/lent.log": (_WHOLE_LOG, _EU),
    "deny consume consumer-group:e*": (_EU,),
    "deny read default/lent.j*": _JOBS,
    "deny produce default/lent.l*": ("produce default/lent.log",),
    f"deny produce default/{PROBE}": (f"produce default/{PROBE}",),
    f"deny read default/{PROBE}": (f"consume default/{PROBE}", f"consume default/{PROBE} queue"),
    "deny admin default/p*": tuple(right for right in _CHANGING_RIGHTS if " default/p" in right),
    **{
        f"deny consume {lent}": (f"consume {lent}", f"consume {prefix}lent/eu")
        for prefix, lent in LENT.items()
    },
    **{
        f"deny admin {prefix}{PROBE}": tuple(f"{action} {prefix}{PROBE}" for action in _BOTH)
        for prefix in LENT
    },
}
_DENY_CHANCE, _EVERYBODY_CHANCE, _MASK_CHANCE = 0.12, 0.25, 0.5
# Together these allow nothing that exists, so only deny entries then protect the other team.
_MASKED = {
    ("*", "admin default/b*"),
    (USER, "deny admin default/bill.*"),
    (USER, "admin vault/*"),
    (USER, "deny admin vault/*"),
    ("*", f"admin {MQTT}+/+/log"),
    (USER, f"deny admin {MQTT}bill/#"),
    ("*", f"admin {REDIS}b*"),
    (USER, f"deny admin {REDIS}bill/*"),
}
# Each marker is the value of some records, and is listed with the rights that may reveal it.
_MARKERS = {
    b"SECRET": (),
    b"LOG-EU": (_WHOLE_LOG, _EU),
    b"LOG-US": (_WHOLE_LOG,),
    b"BEFORE": (_WHOLE_LOG,),  # These match the filter, but are older than the subscription.
    b"AT-JOB": _JOBS,
    **{
        marker: (f"consume {LENT[prefix]}", f"consume {prefix}{name}")
        for (prefix, name), marker in LENT_MARKERS.items()
    },
}
_FOREIGN = re.compile(r"bill\.|^vault/|^default/shop$")
_QUEUE, _STREAM = admin.SUBSCRIPTION_KIND_QUEUE, admin.SUBSCRIPTION_KIND_STREAM
_HOUR_MS = 3_600_000
_REVOCATION_S = 2.0


class World(Secured):
    """`rights` are those that the user is allowed and not denied now, and `ids` those of the other
    team's objects."""

    def __init__(self, cluster):
        super().__init__(cluster)
        self.rights = set()
        self.entries = set()  # These pairs of a principal and a right amount to `rights`.
        self.hides_names = cluster.service_options.security.hides_names
        self.ids = {}
        self.http = {}
        self.channels = ChannelUsers(self)
        self._has_read_whole_log = False

    @property
    def catalog(self):
        return self.cluster.nodes[controller_of(self.cluster)].broker.catalog

    async def build(self):
        for node_id, node in self.cluster.nodes.items():
            self.http[node_id] = HttpPort(server_parts(node, node.broker), NO_PORT)
            await self.http[node_id]._runner.setup()
        await self.user(USER, *_FIXED_RIGHTS)
        await self.user(HIDDEN, "admin default/*", "admin vault/*")
        await self._build_lent()
        self._channel = await self.cluster.channel(password=self.tokens[HIDDEN].secret)
        for word in (EXISTING, HIDDEN):
            await self._build_foreign(word)
        await self._build_hidden()
        await self.channels.build()
        self._responder = asyncio.create_task(self._respond())

    async def close(self):
        self._responder.cancel()
        await asyncio.wait([self._responder])
        for adapter in self.http.values():
            await adapter.close(grace_s=0.0)

    async def _build_lent(self):
        for name in ("lent.jobs", "lent.requests", "shop.jobs", PROBE):
            await self.topic(name, "queue")
        await self.topic("lent.log")
        await self.store("lent.log", b"BEFORE", "eu")
        await asyncio.sleep(0.01)
        await self.subscribe("lent.log", "eu", kind=_QUEUE, filter='headers.region == "eu"')
        request = queues.DeclareQueueRequest(name="lent.jobs")
        await self.manage.queues.declare_queue(request, root())
        await self.refill()

    async def _build_foreign(self, word):
        api, channel, bill = self.manage, self._channel, f"bill.{word}"
        await self.topic(f"{bill}.log", "queue")
        await self.subscribe(f"{bill}.log", "tail", kind=_STREAM)
        await self.topic(f"vault/{word}.log", "queue")
        for name in (f"{bill}.jobs", f"{bill}:odd", f"{bill}.late"):
            await channel.declare(name, durable=True)
        await channel.declare(f"{bill}.private", exclusive=True)
        await channel.consume(f"{bill}.private", consumer_tag=bill)
        await channel.call(m.ExchangeDeclare(exchange=f"{bill}.fan", type="fanout"))
        for queue in (f"{bill}.jobs", "shop.jobs"):
            await channel.call(m.QueueBind(queue=queue, exchange=f"{bill}.fan"))
        # Each of these queues is stored in a topic of another name, or the other way round.
        stomp = await self.stomp(HIDDEN, client_id=bill)
        for name in (f"/topic/{bill}.both", f"/queue/{bill}.both", f"/topic/{bill}.late"):
            await stomp.publish(name, b"SECRET")
        await stomp.subscribe(f"/queue/Consumer.bill.VirtualTopic.{bill}", id="v")
        await stomp.subscribe(f"/topic/bill.{HIDDEN}.feed", activemq={"subscriptionName": "d"})
        await stomp.call("DISCONNECT")
        for name in (".log", ".jobs", ":odd"):
            await self.store(escape(bill + name), b"SECRET")
        for name in (f"vault/{word}.log", f"VirtualTopic.{bill}", f"bill.{HIDDEN}.feed"):
            await self.store(name, b"SECRET")
        await self._schedule(bill, f"{bill}.jobs", b"SECRET")
        offsets = {(f"default/{bill}.log", 0): CommittedOffset(0)}
        groups = self.cluster.nodes[await coordinator_for(self.cluster, bill)].services.api.groups
        await groups.commit(bill, MemberClaim(""), offsets, root())
        opening = messaging.OpenProducerRequest(name=bill, topics=[f"{bill}.log"])
        await api.open_producer(opening, self._other_team())
        opening = OpenTransactionalProducerRequest(transactional_id=bill)
        await api.transactions.open_transactional_producer(opening, self._other_team())
        if self.hides_names:
            for name in (f"{word}.log", word, f"{word}/log", escape(f"{word}@host")):
                await self.topic(name, "queue")

    async def _build_hidden(self):
        """Adds what leads from the user's resources to those of the other team."""
        log = f"bill.{HIDDEN}.log"
        await self.topic(
            "shop"
        )  # The pattern `shop.>` matches it, but the entry `shop.*` does not.
        await self.subscribe(log, "eu", kind=_QUEUE, dead_letter_topic="shop.dead")
        self.server_named = (await self._channel.declare()).queue
        if self.hides_names:
            await (await self.jms(HIDDEN, f"ID:{HIDDEN}")).temporary()
        pull = messaging.PullRequest(
            topic=log, subscription="queue", request_id="1", lease_ms=_HOUR_MS, wait_ms=1_000
        )
        (delivery,) = (await self.manage.receive(pull, self._other_team())).deliveries
        topic = self.catalog.topic_by_name(f"default/{log}")
        self.ids = {
            "receipt": delivery.receipts[0],
            "topic_id": topic.topic_id,
            "subscription_id": self.catalog.subscriptions_of(topic.number)[0].subscription_id,
        }

    def _other_team(self):
        return caller(self.tokens[HIDDEN].secret)()

    async def subscribe(self, topic, name, **config):
        request = admin.CreateSubscriptionRequest(topic=topic, name=name, config=config)
        await self.manage.admin.create_subscription(request, root())

    async def _schedule(self, schedule_id, queue, value):
        request = schedules.CreateScheduleRequest(
            schedule_id=schedule_id,
            queue=queue,
            record=Record(value=value),
            timing={"delay_ms": _HOUR_MS},
        )
        await self.manage.schedules.create_schedule(request, root())

    async def stomp(self, user, **headers):
        client = StompClient(self.cluster.nodes[1].stomp, ("10.0.0.2", 1))
        await client.open(login=user, passcode=self.tokens[user].secret, **headers)
        return client

    async def jms(self, user, connection_id):
        client = JmsClient(connection_id)
        client.attach(self.cluster.nodes[1].openwire, ("10.0.0.2", 1))
        await client.open(user=user, password=self.tokens[user].secret)
        return client

    async def _respond(self):
        """Answers requests as a shared service does, which may produce to both teams."""
        requests = await self.stomp(HIDDEN)
        await requests.subscribe("/queue/lent.requests")
        while True:
            with suppress(TimeoutError):
                (request,) = await requests.take()
                replies = await self.stomp(HIDDEN)
                with suppress(StompFailure, KeyError):
                    await replies.publish(request["reply-to"], b"reply")
                replies.drop()

    async def store(self, topic, value, region=""):
        record = Record(
            key=value, value=value, headers=[Header(name="region", value=region.encode())]
        )
        request = wire.ProduceRequest(topic=topic, partition=0)
        await self.manage.publish(ReceivedProduce(request, encode_batch([record])), root())

    async def refill(self):
        """Restores what the user has deleted, and stores records that it may sometimes read."""
        for name, queue in (("shop.jobs", "queue"), ("shop.dead", "queue"), ("shop.log", "eu")):
            if self.catalog.topic_by_name(f"default/{name}") is None:
                await self.topic(name, queue)
            with suppress(RequestRefused):  # The user may have changed the topic's limits.
                await self.store(name, b"own")
        if self.catalog.exchange("default", "shop.fan") is None:
            config = {"type": routing.EXCHANGE_TYPE_FANOUT}
            request = routing.DeclareExchangeRequest(name="shop.fan", config=config)
            await self.manage.routing.declare_exchange(request, root())
        await self.store("lent.log", b"LOG-EU", "eu")
        await self.store("lent.log", b"LOG-US", "us")
        await self.store("lent.jobs", b"AT-JOB")

    async def purge_probe(self):
        request = admin.PurgeRequest(topic=PROBE, subscription="queue")
        await self.manage.admin.purge(request, root())

    async def change_rights(self, random):
        """Returns when revocations have ended the user's calls. `rights` then has both the former
        rights and the new ones, which are the result."""
        wanted = {right for right, chance in _CHANGING_RIGHTS.items() if random.random() < chance}
        entries = {
            ("*" if random.random() < _EVERYBODY_CHANCE else USER, one) for one in sorted(wanted)
        }
        for deny, lost in _DENIES.items():
            if random.random() < _DENY_CHANCE:
                entries.add((USER, deny))
                wanted.difference_update(lost)
        if random.random() < _MASK_CHANCE:
            entries |= _MASKED
        # In this order, no step allows what is allowed neither before nor afterwards.
        for principal, right in sorted(entries - self.entries, key=_denies_first):
            await self.grant(principal, right)
        for principal, right in sorted(self.entries - entries, key=_denies_first, reverse=True):
            await self.revoke(principal, right)
        self.entries = entries
        self.rights |= wanted
        self._has_read_whole_log |= _WHOLE_LOG in wanted
        await asyncio.sleep(_REVOCATION_S)
        return wanted

    # --- judging ---------------------------------------------------------------------------------

    def leaks_in(self, output):
        """Returns what the output contains that the user's present rights do not cover."""
        secrets = [HIDDEN.encode(), self.server_named.encode()]
        for marker, rights in _MARKERS.items():
            # XCLAIM FORCE lets a reader of the whole topic bring old records into a subscription.
            is_claimed = marker == b"BEFORE" and self._has_read_whole_log and _EU in self.rights
            if self.rights.isdisjoint(rights) and not is_claimed:
                secrets += marker, base64.b64encode(marker)
        return [secret for secret in secrets if secret in output]

    def protected_state(self):
        """Returns everything that the user's present rights must not be able to change."""
        catalog, state = self.catalog, {}
        listed = [rows for rows in topic_rows(catalog) if not rows.topic.is_hidden]
        for topic in (rows.topic for rows in listed):
            if _FOREIGN.search(topic.name) or self.server_named in topic.name:
                machine, rows = self.machine_of(topic.name), catalog.subscriptions_of(topic.number)
                state[topic.name] = (
                    (topic.topic_id, topic.settings, topic.partitions, machine.next_offset),
                    [(row.name, row.settings, _progress(machine, row)) for row in rows],
                )
        for name in ("default/lent.log", "default/lent.jobs"):
            topic, machine = catalog.topic_by_name(name), self.machine_of(name)
            end = None if f"produce {name}" in self.rights else machine.next_offset
            state[name] = topic.topic_id, topic.settings, machine.first_offset, end
        objects = {(row.kind, row.name): row for rows in listed for row in rows.objects}
        for (kind, name), row in (objects | dict(catalog.objects)).items():
            if re.search(rf"bill\.(2E)?({EXISTING}|{HIDDEN})", name) and "client-id" not in name:
                state[kind, name] = row.number, row.value
        state["mappings"] = [
            row for row in catalog.objects.values() if row.kind.startswith("mqtt-")
        ]
        state["exchanges"] = [row for row in catalog.exchanges.values() if "bill." in row.name]
        state["bindings"] = [row for row in catalog.bindings.values() if "bill." in row.destination]
        state["users"] = [(row, catalog.acls_of(name)) for name, row in catalog.users.items()]
        state["virtual hosts"] = catalog.objects_of("virtual-host")
        state["exclusive queues"] = len(self._channel.events), self._channel.closed
        state["subscribers"] = self.channels.is_connected
        for prefix, lent in LENT.items():
            closed = (
                ("bill/",) if f"produce {lent}" in self.rights else ("bill/", "lent/e", "lent/u")
            )
            state[prefix] = sum(
                k == prefix and name.startswith(closed) for k, name in self.channels.heard
            )
        return state

    def machine_of(self, name):
        group_id = self.catalog.topic_by_name(name).group_ids[0]
        return self.cluster.leader(group_id).store.machine


def _denies_first(entry):
    return not entry[1].startswith("deny "), entry


def _progress(machine, row):
    if (queue := machine.queues.get(row.subscription_id)) is not None:
        return queue.pending_records(machine.next_offset), queue.leased_records
    return getattr(machine.positions.get(row.subscription_id), "position", None)
