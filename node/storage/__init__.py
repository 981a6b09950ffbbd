"""What a node keeps on disk.

folder.py         the data folder: whose it is, and whether it can be trusted
engine.py         RocksDB, with one key space for all groups (keys.py)
engine_options.py RocksDB's options; engine_compaction.py: manual compaction
durability.py     what of it is durable; iteration.py and deleting.py: ranges of keys
raft_log.py       the log of one group; log_meta.py, log_sizes.py, term_runs.py: what is known of it
tail_cache.py     its newest entries, in memory
record_index.py   where in the log the records of a partition are
checkpoints.py    the state of a group's machine
reclaim.py        the room of what was deleted; finished_entries.py: what need not stay
reclaim_mark.py   how far the space of compacted records has been freed
"""
