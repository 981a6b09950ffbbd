"""A definitions file can set a protection, but can neither lift it nor prune what has it."""

import pytest

from tests.simulation.definitions.harness import as_root
from tests.simulation.previews.site import import_file

pytestmark = pytest.mark.longer

OWN = "queues: [{name: prod.jobs, storage: {protected: true}}]"
BY_POLICY = """
queues: [{name: prod.jobs}]
policies: [{name: guard, pattern: prod, settings: {protected: true}}]
"""


async def problem_of(root, text):
    trial = await root.compare(f"namespaces: [default]\n{text}", prunes=True)
    return " ".join(trial.problems)


@as_root
async def test_a_file_cannot_remove_a_protected_queue(root):
    await root.apply(OWN)
    await root.client.send("prod.jobs", b"job")
    assert "protected: true" in await root.export()
    assert await root.drift(await root.export()) == set()
    assert await root.drift("queues: [{name: prod.jobs}]") == set()
    for text in (
        "queues: []",
        "queues: [{name: prod.jobs, storage: {protected: false}}]",
        "queues: [{name: prod.jobs, length_max: 0}]",
    ):
        assert "topic unprotect" in await problem_of(root, text)


@as_root
async def test_a_file_cannot_lift_the_protection_of_a_policy(root):
    await root.apply(BY_POLICY)
    assert await root.drift(await root.export()) == set()
    assert "protected by policy guard" in await problem_of(root, "queues: []\npolicies: []")
    for text in ("policies: []", BY_POLICY.replace("pattern: prod", "pattern: test")):
        assert "cannot lift" in await problem_of(root, text)
    policy = {"vhost": "/", "name": "guard", "pattern": "prod", "definition": {"max-length": 9}}
    await import_file(root.client, {"policies": [policy]}, is_dry_run=False, allow_data_loss=True)
    assert (await root.client.routing.get_queue("prod.jobs")).protected_by == "policy guard"
