"""Sets, replaces and deletes the policies of one or all work queues during the traffic.

Each queue's plan gets the strictest of the limits beforehand, so the ledger accepts what any of the
policies removes, and nothing else.
"""

import re

from quorumq.errors import QuorumqError


async def operate(world, random):
    await world.upgraded.wait()
    # A message that expires twice in a cycle is discarded.
    queues = [
        queue
        for queue in world.layout.queues
        if queue.role == "work" and queue.overflow == "drop-head" and not queue.is_in_cycle
    ]
    if not queues or random.random() < 0.5:
        return
    queues = random.sample(queues, random.randint(1, len(queues)))
    limits = {
        "message_ttl_ms": random.choice([None, 300, 1_500]),
        "length_max": random.choice([None, 2, 10]),
        "delivery_limit": random.choice([None, None, 1]),
        "retry_delay_ms": random.choice([None, 50]),
        "retry_delay_ms_max": 200,
    }
    for queue in queues:
        queue.has_policy_ttl = limits["message_ttl_ms"] is not None
        queue.ttl_ms = _lowest(queue.ttl_ms, limits["message_ttl_ms"])
        queue.length_max = _lowest(queue.length_max, limits["length_max"])
        queue.deliveries_max = _lowest(queue.deliveries_max, limits["delivery_limit"] and 2)

    async def store(is_operator, **settings):
        await world.client.policies.set_policy(
            "limits",
            "|".join(f"^{re.escape(queue.name)}$" for queue in queues),
            is_operator=is_operator,
            allow_data_loss=True,
            **settings,
        )
        world.facts["policy set"] += 1
        if not settings.get("validate_only"):
            world.acted_on("policies", *(queue.name for queue in queues))

    # The final checks expect the plan's length limit to hold.
    world.before_drain.insert(0, lambda: store(True, **limits))
    while world.is_running:
        await world.pause(random)
        is_operator = random.random() < 0.3
        with world.tolerating(QuorumqError):
            if random.random() < 0.3:
                policies = world.client.policies
                await policies.delete_policy(
                    "limits", is_operator=is_operator, allow_data_loss=True
                )
                world.facts["policy deleted"] += 1
            else:
                some = {name: value for name, value in limits.items() if random.random() < 0.7}
                validate_only = random.random() < 0.2
                await store(is_operator, validate_only=validate_only, **some)


def _lowest(*limits):
    return min(filter(None, limits), default=None)
