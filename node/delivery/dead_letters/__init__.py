"""Moves dead letters out of their queues, and redrives them.

    mover.py, for replicated queues ──┐                      ┌─► partition_copies.py ─► storing.py
                                      ├─► exchange_router.py ┤
    memory.py, for all other records ─┘                      └─► exclusive queues

The mover runs passes (letter_pass.py), which read letters (reading.py) and send them (sending.py)
with their history (conversion.py). For each attempt, the router resolves their destinations
(routes.py) and notes what each of these did (transit.py).
"""
