"""Moves dead letters out of their queues, and redrives them.

    mover.py, for replicated queues ──┐                      ┌─► partition_copies.py ─► storing.py
                                      ├─► exchange_router.py ┤
    memory.py, for all other records ─┘                      └─► exclusive queues

The mover reads letters (reading.py) and adds their history (conversion.py). For each attempt, the
router resolves their destinations (routes.py) and notes what each of these did (transit.py).
"""
