"""Checks when a refused request may be sent again under a new producer id."""

import asyncio

import pytest

from node.base.rpc.errors import RequestRefused
from node.log.produce.identity_retry import IDENTITIES_PER_REQUEST_MAX, REMEMBERED_S, final_refusal
from tests.simulation.loop import run_simulation

RESEND = None


class RecordingIds:
    is_block_discarded = False

    def discard_block(self):
        self.is_block_discarded = True


def decide(reason, *, ids=None, identities_used=1, age_s=0, already_stored=False):
    async def run(_random):
        return final_refusal(
            RequestRefused(reason, "refused", already_stored=already_stored),
            ids or RecordingIds(),
            identities_used=identities_used,
            sent_at=asyncio.get_running_loop().time() - age_s,
        )

    failure = run_simulation(run, seed=1)
    return RESEND if failure is None else failure.reason


@pytest.mark.parametrize("reason", ["PRODUCER_EXPIRED", "PRODUCER_FENCED", "SEQUENCE_GAP"])
def test_a_lost_identity_is_replaced_a_limited_number_of_times(reason):
    ids = RecordingIds()
    assert decide(reason, ids=ids, identities_used=IDENTITIES_PER_REQUEST_MAX - 1) is RESEND
    assert ids.is_block_discarded == (reason == "PRODUCER_EXPIRED")
    assert decide(reason, identities_used=IDENTITIES_PER_REQUEST_MAX) == "NO_LEADER"


def test_a_request_that_may_be_stored_is_not_sent_again():
    assert decide("SEQUENCE_GAP", already_stored=True) == "OUTCOME_UNKNOWN"
    assert decide("PRODUCER_EXPIRED", age_s=REMEMBERED_S + 1) == "OUTCOME_UNKNOWN"


def test_the_age_of_a_request_matters_only_if_its_producer_has_expired():
    assert decide("SEQUENCE_GAP", age_s=REMEMBERED_S + 1) is RESEND


def test_any_other_refusal_is_final():
    assert decide("DISK_FULL") == "DISK_FULL"
