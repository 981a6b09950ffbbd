"""Tests the expiry and the deletion of unused resources."""

from cluster.api import ControllerUnavailable
from node.base.rpc.errors import RequestRefused
from node.delivery.unused import expires_in_ms, reap
from tests.simulation.loop import run_simulation


def test_a_resource_expires_after_both_its_period_and_the_grace():
    assert [expires_in_ms(10, idle_ms) for idle_ms in (0, 9, 10, 50)] == [10, 1, 0, 0]
    assert [expires_in_ms(10, idle_ms, grace_ms=3) for idle_ms in (0, 9, 50)] == [10, 3, 3]


def test_deletions_continue_after_a_refusal_but_not_without_a_controller():
    errors = {"b": RequestRefused("OPERATION_CONFLICT", "in use"), "d": ControllerUnavailable("")}
    deleted = []

    async def delete(name):
        if name in errors:
            raise errors[name]
        deleted.append(name)

    expired = {name: name for name in "abcde"}
    run_simulation(lambda _random: reap("queue", expired, delete, at_once=1), seed=1)
    assert deleted == ["a", "c"]
