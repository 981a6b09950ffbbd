"""Runs seeds that focus on tiered storage, and shows that their checks detect planted bugs."""

import pytest

from node.log.tiering import collector
from node.log.tiering.agreement import StoreAgreement
from node.log.tiering.uploader import Uploader
from tests.simulation.whole.run import run_seed

pytestmark = pytest.mark.exhaustive


@pytest.mark.parametrize("seed", range(40))
def test_offloaded_records_survive_and_unused_objects_go(seed):
    report = run_seed(seed, "tiering")
    assert report.failure() == ""
    assert report.facts["tiering: objects recorded"] > 0


def propose_before_the_upload(patch):
    put, propose, waiting = Uploader._put, Uploader._propose, {}

    async def postpone(_self, outgoing):
        waiting[outgoing.segment.name] = outgoing

    async def propose_and_put(self, led, segment):
        await propose(self, led, segment)
        await put(self, waiting[segment.name])

    async def confirm_nothing(*_arguments):
        pass

    patch.setattr(Uploader, "_put", postpone)
    patch.setattr(Uploader, "_propose", propose_and_put)
    patch.setattr(StoreAgreement, "_require_found", confirm_nothing)


def overlook_the_oldest_segment(patch):
    unused_objects = collector.unused_objects

    def with_the_oldest(led, *arguments):
        unused, later = yield from unused_objects(led, *arguments)
        oldest = next(led.local.store.remote_segments(), None)
        return unused + ([oldest.name] if oldest else []), later

    patch.setattr(collector, "unused_objects", with_the_oldest)


def delete_nothing(patch):
    patch.setattr(collector.ObjectDeleter, "schedule", lambda *_arguments: None)


@pytest.mark.parametrize(
    ("plant", "rule"),
    [
        (propose_before_the_upload, "recorded before its upload"),
        (overlook_the_oldest_segment, "live object deleted"),
        (delete_nothing, "orphan remains"),
    ],
)
def test_a_planted_bug_is_detected(monkeypatch, plant, rule):
    plant(monkeypatch)
    reports = (run_seed(seed, "tiering") for seed in range(8))  # Not every seed frees an object.
    assert any(f"tiering: {rule}" in dict(report.violations) for report in reports)
