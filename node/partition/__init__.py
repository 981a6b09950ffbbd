"""Implements a partition as a pure, deterministic machine from commands to replies and effects.

commands.py   defines the commands, replies and effects; machine.py applies them in order
producers.py  checks producer sequences and epochs, and remembers recent batches
dedup.py      remembers the ids of stateless callers; append_runs.py splits a batch with several
positions.py  holds the positions and owners of stream subscriptions
queues.py     holds the queue subscriptions: each is a queue.py with the tables of queue_tables.py
queue_turn.py describes a leader's changes to a queue; turn_applier.py and requeuer.py apply them
redrives.py   tracks dead letters that return to their subscription
transactions.py holds open transactions; transaction_inputs.py applies their acknowledgements
compacted.py  lists the compacted and aborted records; holes.py lists removed batches
state.py      defines checkpoint segments; imports.py loads those of a backup
due_trims.py  decides what retention removes, using retention.py, consumed.py and delayed_batches.py
"""
