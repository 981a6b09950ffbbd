"""What the broker in memory leaves to a real cluster."""

from __future__ import annotations

import pytest

from quorumq import errors
from tests.conformance.delivery_backends import DeliveryBackend, in_memory


def test_what_it_would_ignore_is_refused() -> None:
    async def scenario(broker: DeliveryBackend) -> None:
        async with await broker.connect() as client:
            await client.admin.create_topic("jobs")
            for settings in (
                {"filter": "has(headers.type)"},
                {"tenant_header": "tenant"},
                {"selector": "a = 1"},
                {"message_groups": True},
                {"single_active_consumer": True},
                {"leased_records_max": 5},
            ):
                with pytest.raises(errors.FeatureNotEnabled, match=next(iter(settings))):
                    await client.admin.create_subscription("jobs", "q", kind="queue", **settings)
            with pytest.raises(errors.FeatureNotEnabled):
                await client.admin.get_cluster()
            await client.admin.create_subscription("jobs", "q", kind="queue")
            with pytest.raises(errors.FeatureNotEnabled, match="selector"):
                await client.consumer("jobs", "q", selector="a = 1").start()
            with pytest.raises(errors.FeatureNotEnabled, match="selector"):
                await client.pull("jobs", "q", selector="a = 1")

    in_memory(scenario)
