"""Gives and takes rights. What was taken must work nowhere, also not by a delayed action."""

import asyncio
from contextlib import suppress

from jepsen.clients import mqtt_packets
from quorumq.errors import NotFound
from tests.simulation.whole.ledger import now
from tests.simulation.whole.operations import shop
from tests.simulation.whole.operations.bystanders import create_user
from tests.simulation.whole.operations.site import FAILURES

_DOORS = "mqtt-topic:default/doors/#"
_WILL_DELAY_S = 3


class AccessChanges:
    def __init__(self, site, new_secret):
        self._new_secret = new_secret
        self._site = site
        self._security = site.client.security
        self._invalid_tokens = {}  # by user
        self._forbidden_wills = set()

    async def suspend_the_clerk(self, random):
        """Its consumer must afterwards receive again, or be told that it has ended."""
        security, is_denied = self._security, random.random() < 0.5
        steps = (
            [security.grant, security.revoke] if is_denied else [security.revoke, security.grant]
        )
        for step in steps:
            await asyncio.sleep(random.uniform(0.0, 3.0))
            entry = {"topic": shop.CLERKS_TOPICS, "deny": is_denied}
            await self._site.insist(step, shop.CLERK, "consume", **entry)

    async def rename_a_secret(self, random):
        """The broker may refuse it. The restricted user must not read the stream in either case."""
        site, key = self._site, f"{shop.PAYMENTS}.cards"
        await asyncio.sleep(random.uniform(0.0, 5.0))
        await site.insist(site.redis, "XADD", key, "*", "value", self._new_secret())
        with suppress(*FAILURES):
            await site.redis("RENAME", key, random.choice(["cards", f"{key}.old"]))
            site.world.facts["operator: secret renamed"] += 1

    async def admit_and_dismiss(self, random):
        """Shuts out a user whose device is connected with a delayed will."""
        site = self._site
        user = site.world.name("device").replace("#", "-")
        created = await create_user(site, user, "produce", _DOORS)
        will = mqtt_packets.message(f"doors/{user}", b"open", 1, True, will_delay=_WILL_DELAY_S)
        login = {"user": ":token", "password": created.secret}
        await asyncio.sleep(random.uniform(1.0, 4.0))
        began_at = now()
        with site.world.tolerating(*FAILURES):
            async with site.mqtt(user, will=will, session_expiry=60, **login):
                has_lost_the_right = await self._dismiss(random, user, created)
            # A node that is cut off does not learn of the change.
            is_known = not site.world.has_faults or began_at > site.world.ends_at
            if has_lost_the_right and is_known and now() < began_at + _WILL_DELAY_S / 2:
                self._forbidden_wills.add(will.topic)

    async def _dismiss(self, random, user, created):
        """Returns whether the user has lost more than a way to log in."""
        insist, security = self._site.insist, self._security
        way = random.choice(["deleted", "deleted", "disabled", "without a token", "without rights"])
        if way == "deleted":
            await insist(security.delete_user, user, unless=NotFound)
        elif way == "disabled":
            await insist(security.alter_user, user, disabled=True)
        elif way == "without a token":
            await insist(security.revoke_token, created.token.token_id, unless=NotFound)
        else:
            await insist(security.revoke, user, "produce", topic=_DOORS)
        if way != "without rights":
            self._invalid_tokens[user] = created.secret
        self._site.world.facts[f"operator: user {way}"] += 1
        return way in ("deleted", "without rights")

    async def check_tokens(self, site):
        tokens = dict(self._invalid_tokens)

        async def find_accepted():
            return [user for user, token in tokens.items() if await site.accepts(token)]

        await site.eventually("revoked token accepted", find_accepted)

    async def check_wills(self):
        site, mqtt = self._site, self._site.client.mqtt
        retained = {one.topic for one in await site.insist(mqtt.list_retained, "doors/#")}
        published = sorted(retained & self._forbidden_wills)
        site.require(not published, "published without a right", published)
        await site.insist(mqtt.delete_retained, "doors/#")
