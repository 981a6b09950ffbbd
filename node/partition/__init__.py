"""What a partition's log means: a pure, deterministic machine from commands to replies and effects.

commands.py   what can be said, and what is answered
machine.py    applies one command after the other
producers.py  who produced what last: sequences, epochs, the window of known batches
dedup.py      ids of stateless callers; append_runs.py divides a batch that has several
positions.py  how far stream subscriptions are
queues.py     queue subscriptions; queue.py implements one, with its input in queue_turn.py and its
              data structures in queue_rows.py and offset_bits.py
suspects.py   which records a lost consumer is charged for
redrives.py   dead letters that go back, where they leave and where they arrive
compacted.py  which records key compaction has removed; compaction_progress.py: how far it has come
state.py      a frozen copy of it all, in segments
retention.py  what is due: which records are too old or too many; delayed_batches.py finds the
              exceptions
"""
