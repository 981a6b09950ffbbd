"""Checks that the saved state of redrives does not depend on when a replica takes checkpoints."""

from node.partition.queues.redrives import Redrives


def saved(redrives):
    return {name: encode() for name, encode in redrives.freeze()}


def test_a_trim_of_returned_records_reaches_the_next_checkpoint():
    early, late = Redrives(), Redrives()
    early.returned(3, 9)
    late.returned(3, 9)
    before = saved(early)
    early.trim(5)
    late.trim(5)
    assert before | saved(early) == saved(late)
