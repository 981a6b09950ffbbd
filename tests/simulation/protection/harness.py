"""Sets a protection, and expects its refusal."""

import pytest

from quorumq.errors import FailedPrecondition

JOBS = "prod.jobs"


def refused():
    return pytest.raises(FailedPrecondition, match=r"is protected.*To lift that")


async def protect(client, by_policy=False, name=JOBS):
    if by_policy:
        await client.policies.set_policy("guard", r"^prod\.", protected=True)
    else:
        await client.admin.alter_topic(name, protected=True)
