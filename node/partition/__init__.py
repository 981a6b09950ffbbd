"""Implements a partition as a pure, deterministic machine from commands to replies and effects.

commands/       defines the commands, replies and effects
partition.py    holds the tables; state.py defines the segments in which they are checkpointed
machine.py      dispatches to appending.py, consuming.py, trimming.py and transaction_steps.py
queues/         holds the queue subscriptions; positions.py holds the stream subscriptions
cleanup/        tracks removed records, and decides what retention removes
coordinator/    holds the table of a transaction coordinator
redis_streams/  assigns Redis entry ids; redis_groups/ holds the pending entries of Redis groups
"""
