"""Checks that the rights on a group are those on its subscriptions."""

from tests.simulation.api.secured import TOPIC, refused, root, secured
from tests.simulation.groups.harness import SimulatedMember, fails

OTHER = "shop/other"


@secured
async def test_a_consumer_may_use_a_group_that_others_cannot_see_or_disturb(setup):
    await setup.topic(OTHER)
    alice = await setup.user("alice", f"consume {TOPIC}")
    bob = await setup.user("bob", f"consume {OTHER}", f"consume {TOPIC} his-own")
    member = SimulatedMember(setup.cluster, "billing", TOPIC, context=alice)
    outsider = SimulatedMember(setup.cluster, "billing", OTHER, context=bob)
    await member.enter()
    await member.commit(0)
    with fails("TOPIC_AUTHORIZATION_FAILED"):
        await member.commit(0, topic=OTHER)
    outsider.claim = member.claim
    for call in (outsider.join, outsider.heartbeat, outsider.leave, outsider.describe):
        with refused("PERMISSION_DENIED"):
            await call()
    with fails("TOPIC_AUTHORIZATION_FAILED"):
        await outsider.committed((TOPIC, 0))
    assert (await member.listed(), await outsider.listed()) == (["billing"], [])
    await member.leave()
    outsider = SimulatedMember(setup.cluster, "billing", OTHER, context=bob)
    for request in (outsider.join(), outsider.commit(0), outsider.committed()):
        with refused("PERMISSION_DENIED"):
            await request
    with refused("PERMISSION_DENIED"):
        await member.api.delete("billing", alice())
    await SimulatedMember(setup.cluster, "his-own", TOPIC, context=bob).enter()
    await setup.grant("alice", f"admin {TOPIC} billing")
    await member.api.delete("billing", alice())
    assert [group.name for group in await member.api.list_groups(root())] == ["his-own"]
    assert "DeleteGroup" in (setup.folder / "audit").read_text()


@secured
async def test_a_group_without_topics_belongs_to_its_creator(setup):
    members = []
    for name, right in (("alice", "consume"), ("bob", "consume"), ("carol", "produce")):
        context = await setup.user(name, f"{right} {TOPIC}")
        members.append(SimulatedMember(setup.cluster, "workers", context=context))
        members[-1].topics = ()
    alice, bob, carol = members
    with refused("PERMISSION_DENIED"):
        await carol.join()
    await alice.enter()
    for request in (bob.join(), bob.describe()):
        with refused("PERMISSION_DENIED"):
            await request
    await alice.heartbeat()
