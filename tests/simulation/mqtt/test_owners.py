"""Checks claims of client ids and wills below the protocol, through failovers and cuts."""

import asyncio
from collections import Counter
from contextlib import suppress
from functools import partial

import pytest

from node.base.rpc.errors import RequestRefused
from node.messaging.mqtt.owners import coordinator as coordinator_module
from node.messaging.mqtt.owners.coordinator import SUCCESSOR_WAIT_S, WILL_WAIT_S
from node.messaging.mqtt.owners.lease import HANDOVER_S, IDLE_S, LEASE_S, Loss
from node.messaging.mqtt.owners.service import SessionOwners
from node.store.metadata.coordinator_placement import group_among
from node.store.metadata.topics.model import MQTT_OWNERS_TOPIC
from tests.simulation.api.adapters import with_api
from tests.simulation.broker_faults import Faults
from tests.simulation.network import NetworkFaults


def now():
    return asyncio.get_running_loop().time()


class Connection:
    """Stands for a connection, which releases its claim as soon as it has lost it."""

    def __init__(self, releases):
        self.claim = self.loss = None
        self._releases = releases

    def lose(self, loss):
        assert self.loss is None
        self.loss = loss
        if self._releases:
            self.claim.release(with_will=True)


class Owners:
    """Claims ids on any node. `wills` has each attempt to publish, which `obstacle` may fail."""

    def __init__(self, monkeypatch):
        self.cluster = None
        self.wills, self.abandoned = [], []
        self.obstacle = None
        self._services = {}
        construct = SessionOwners.__init__

        def intercept(service, cluster, *arguments, **named):
            named |= {"publish_will": self._publish, "on_abandoned": self._abandon}
            construct(service, cluster, *arguments, **named)
            self._services[cluster.node_id] = service

        monkeypatch.setattr(SessionOwners, "__init__", intercept)

    async def _abandon(self, *connection):
        self.abandoned.append(connection)

    async def _publish(self, will):
        self.wills.append(will)
        if self.obstacle is not None:
            await self.obstacle()

    @property
    def published(self):
        return [will.data for will in self.wills]

    def run(self, scenario, **options):
        async def play(cluster):
            self.cluster = cluster
            await scenario(cluster)

        with_api.run(play, **options)

    async def connect(self, node_id=1, name="a", *, namespace="default", releases=True, **options):
        one = Connection(releases)
        one.claim = await self._services[node_id].claim(
            namespace, name, one.lose, **{"clean_start": False} | options
        )
        return one

    def connected(self, *names):
        """Returns the node of each client that is connected, according to its coordinator."""
        node_ids = {}
        for name in names:
            key = f"default/{name}"
            terms = self._services[self.leader(name)]._terms
            if term := terms.get(group_among(self.coordinators(), key)):
                for claim in term._claims_by_key.get(key, ()):
                    if lease := term._leases.get(claim.lease_id):
                        node_ids.setdefault(name, lease.row.node_id)
        return node_ids

    def coordinators(self):
        return self.cluster.brokers()[0].catalog.internal_topic(MQTT_OWNERS_TOPIC).group_ids

    def leader(self, name="a"):
        coordinator = group_among(self.coordinators(), f"default/{name}")
        return next(
            b.cluster.node_id for b in self.cluster.brokers() if b.router.led_here(coordinator)
        )

    async def roles(self):
        """Returns the leader of the coordinator of "a", and the two other nodes."""
        (await self.connect()).claim.release(with_will=False)
        await asyncio.sleep(1)
        return self.leader(), *(n for n in self.cluster.nodes if n != self.leader())

    def rows(self):
        tables = (
            self.cluster.leader(coordinator).store.machine.group_rows
            for coordinator in self.coordinators()
        )
        return [(key, n) for one in tables for key, rows in one.groups.items() for n in rows if n]


@pytest.fixture
def owners(monkeypatch):
    return Owners(monkeypatch)


@pytest.mark.longer
def test_a_takeover_closes_the_old_connection_and_publishes_its_will_first(owners):
    async def scenario(_cluster):
        old = await owners.connect(1, will=b"gone")
        other = await owners.connect(1, namespace="other")
        began_at, new = now(), await owners.connect(2)
        assert (old.loss, old.claim.is_held, owners.published) == (
            Loss.TAKEN_OVER,
            False,
            [b"gone"],
        )
        assert new.claim.epoch > old.claim.epoch
        assert now() - began_at < 0.5
        assert (other.claim.is_held, owners.abandoned) == (True, [])
        assert owners.connected("a", "b") == {"a": 2}

    owners.run(scenario)


def test_a_will_is_discarded_delayed_cancelled_or_hastened(owners):
    async def scenario(_cluster):
        for name in "discarded", "delayed", "resumed", "ended", "shortened":
            one = await owners.connect(1, name, will=name.encode(), will_delay_ms=3_000)
            delay_ms = 1_000 if name == "shortened" else None
            one.claim.release(with_will=name != "discarded", will_delay_ms=delay_ms)
        await owners.connect(1, "resumed")
        await owners.connect(1, "ended", clean_start=True)
        assert owners.published == [b"ended"]
        await asyncio.sleep(2.5)
        assert owners.published == [b"ended", b"shortened"]
        await asyncio.sleep(1)
        assert owners.published == [b"ended", b"shortened", b"delayed"]

    owners.run(scenario, nodes=1)


@pytest.mark.longer
def test_a_slow_connection_or_a_stuck_will_delays_the_successor_only_briefly(owners):
    async def refuse():
        raise RequestRefused("NO_LEADER", "not yet")

    async def scenario(_cluster):
        await owners.connect(will=b"w", releases=False)
        owners.obstacle, began_at = refuse, now()
        await owners.connect()
        assert now() - began_at == pytest.approx(HANDOVER_S + WILL_WAIT_S, abs=0.3)
        assert [will.is_repeat for will in owners.wills[:2]] == [False, True]
        await asyncio.sleep(SUCCESSOR_WAIT_S)
        assert len(owners.abandoned) == 1

    owners.run(scenario, nodes=1)


def test_a_connection_that_was_never_granted_leaves_no_will(owners):
    async def scenario(_cluster):
        await owners.connect(releases=False)
        with suppress(TimeoutError):
            async with asyncio.timeout(0.5):
                await owners.connect(will=b"cancelled")
        claims = owners.connect(will=b"overtaken"), owners.connect()
        overtaken, last = await asyncio.gather(*claims, return_exceptions=True)
        assert (overtaken.reason, last.claim.is_held) == ("OPERATION_CONFLICT", True)
        assert owners.published == []

    owners.run(scenario, nodes=1)


@pytest.mark.longer
def test_a_claim_whose_lease_ends_before_the_grant_does_not_leave_its_will_twice(owners):
    async def scenario(cluster):
        await owners.connect(will=b"old")
        owners.obstacle = partial(asyncio.sleep, 1)
        claiming = asyncio.ensure_future(owners.connect(will=b"new"))
        await cluster.until(lambda: owners.wills, "the old will")
        for lease in cluster.nodes[1].services.mqtt.owners._leases.values():
            lease.end()
        with pytest.raises(RequestRefused, match="NO_LEADER"):
            await claiming
        await owners.connect()
        assert owners.published == [b"old", b"new"]

    owners.run(scenario, nodes=1)


def test_large_wills_share_a_budget(owners, monkeypatch):
    monkeypatch.setattr(coordinator_module, "LARGE_CLAIMS_BYTES_MAX", 5_000)

    async def scenario(_cluster):
        await owners.connect(will=bytes(4_000))
        await owners.connect(will=bytes(4_000))
        coordinators, names = owners.coordinators(), map(str, range(100))
        coordinator = group_among(coordinators, "default/a")
        neighbour = next(
            one for one in names if group_among(coordinators, f"default/{one}") == coordinator
        )
        with pytest.raises(RequestRefused, match="QUOTA"):
            await owners.connect(1, neighbour, will=bytes(4_000))
        await owners.connect(1, neighbour, will=bytes(1_000))

    owners.run(scenario, nodes=1)


@pytest.mark.longer
def test_claims_share_entries_and_idle_ones_write_nothing(owners):
    def entries():
        return sum(
            owners.cluster.leader(coordinator).group.last_index
            for coordinator in owners.coordinators()
        )

    async def scenario(_cluster):
        await owners.connect()
        before = entries()
        connections = await asyncio.gather(*(owners.connect(1, f"{n}") for n in range(2_000)))
        assert entries() - before < 60
        before = entries()
        await asyncio.sleep(2 * LEASE_S)
        assert entries() == before
        for one in connections:
            assert one.claim.is_held
            one.claim.release(with_will=False)
        await asyncio.sleep(IDLE_S + 2 * LEASE_S)
        assert len(owners.rows()) == 2  # the first claim and its lease

    owners.run(scenario, nodes=1)


@pytest.mark.exhaustive
@pytest.mark.parametrize("holder_leads", [False, True])
def test_a_node_that_is_cut_off_closes_its_connection_before_another_gets_it(owners, holder_leads):
    async def scenario(cluster):
        leader, second, third = await owners.roles()
        holder = leader if holder_leads else second
        old = await owners.connect(holder, will=b"w")
        cluster.network.isolate(holder, cluster.nodes)
        began_at, new = now(), await owners.connect(third)
        assert (old.loss, owners.published) == (Loss.CUT_OFF, [b"w"])
        assert now() - began_at < LEASE_S + 4
        assert not owners.abandoned  # The successor normally makes that unnecessary.
        cluster.network.heal()
        await asyncio.sleep(2 * SUCCESSOR_WAIT_S)  # A new leader begins the wait again.
        assert owners.abandoned == [("default", "a", old.claim.epoch)]
        assert (new.claim.is_held, owners.published) == (True, [b"w"])
        assert (await owners.connect(holder)).claim.epoch > new.claim.epoch > old.claim.epoch

    owners.run(scenario)


@pytest.mark.exhaustive
@pytest.mark.parametrize("fault", ["crash", "cut", "cut of one link"])
def test_connections_and_delayed_wills_outlast_the_loss_of_the_leader(owners, fault):
    async def scenario(cluster):
        leader, second, third = await owners.roles()
        kept = await owners.connect(second)
        for n in range(8):
            one = await owners.connect(second, f"{n}", will=b"%d" % n, will_delay_ms=5_000)
            one.claim.release(with_will=True)
        await asyncio.sleep(0.5)
        if fault == "crash":
            await cluster.nodes[leader].crash()
        else:
            cluster.network.partition([leader], [second, third] if fault == "cut" else [second])
        await asyncio.sleep(2 * LEASE_S)
        assert kept.claim.is_held
        assert sorted(owners.published) == [b"%d" % n for n in range(8)]
        await owners.connect(third)
        assert kept.loss is Loss.TAKEN_OVER

    owners.run(scenario)


@pytest.mark.longer
def test_a_new_leader_renews_leases_while_it_loads_the_claims(owners, monkeypatch):
    async def slowly(items):
        for item in items:
            await asyncio.sleep(2 * LEASE_S)  # On a busy node, thousands of claims take as long.
            yield item

    async def scenario(cluster):
        leader, second, _ = await owners.roles()
        kept = await owners.connect(second)
        monkeypatch.setattr(coordinator_module, "paced", slowly)
        await cluster.nodes[leader].crash()
        await asyncio.sleep(3 * LEASE_S)
        assert kept.claim.is_held

    owners.run(scenario)


@pytest.mark.longer
def test_a_slow_cluster_keeps_its_connections(owners):
    async def scenario(cluster):
        kept = await owners.connect((await owners.roles())[1])
        cluster.network.faults = NetworkFaults.fixed_delay(300)
        await asyncio.sleep(2 * LEASE_S)
        assert (kept.loss, kept.claim.is_held) == (None, True)

    owners.run(scenario)


@pytest.mark.longer
def test_a_new_leader_repeats_a_will_whose_outcome_is_unknown(owners):
    async def scenario(cluster):
        leader, second, _ = await owners.roles()
        owners.obstacle = asyncio.Event().wait
        (await owners.connect(second, will=b"w")).claim.release(with_will=True)
        await cluster.until(lambda: owners.wills, "a will")
        owners.obstacle = None
        await cluster.nodes[leader].crash()
        await asyncio.sleep(LEASE_S)
        first, repeat = owners.wills
        assert repeat == first._replace(is_repeat=True)

    owners.run(scenario)


@pytest.mark.longer
def test_a_restarted_node_need_not_outwait_its_own_lease(owners):
    async def scenario(cluster):
        await owners.connect(will=b"w")
        await cluster.nodes[1].crash()
        cluster.nodes[1].start()
        began_at = now()
        await cluster.nodes[1].starting
        await owners.connect()
        assert (now() - began_at < LEASE_S / 2, owners.published) == (True, [b"w"])

    owners.run(scenario, nodes=1)


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(30))
def test_no_id_has_two_owners_and_no_will_is_lost_under_random_faults(owners, seed):
    latest, owed = {}, []

    async def rival(cluster, name, ends_at):
        random = cluster.random
        while now() < ends_at:
            await asyncio.sleep(random.uniform(0.1, 3.0))
            node, will = random.choice(list(cluster.nodes.values())), random.randbytes(8)
            if not node.is_up or not node.starting.done():
                continue
            run = node.runs
            with suppress(RequestRefused):
                new = await owners.connect(node.node_id, name, will=will)
                if node.crashed_run == run:
                    continue
                if name in latest:
                    old, old_node, old_run = latest[name]
                    assert not old.claim.is_held or old_node.crashed_run >= old_run
                    assert new.claim.epoch > old.claim.epoch
                latest[name] = new, node, run
                owed.append(will)

    async def scenario(cluster):
        await owners.roles()
        faults, ends_at = Faults(cluster, cluster.random, owners.coordinators()), now() + 20
        rivals = [rival(cluster, name, ends_at) for name in "aabbccdd"]
        await asyncio.gather(faults.storm(20), *rivals)
        await faults.calm()
        for one, *_ in latest.values():
            one.claim.release(with_will=True)
        await asyncio.sleep(3 * LEASE_S)
        assert len(owed) > 4
        assert set(owed) <= set(owners.published)
        firsts = Counter(will.data for will in owners.wills if not will.is_repeat)
        assert max(firsts.values()) == 1
        await asyncio.sleep(SUCCESSOR_WAIT_S)  # The row of an abandoned session stays that long.
        assert not [key for key, _ in owners.rows() if key]

    owners.run(scenario, seed=seed)
