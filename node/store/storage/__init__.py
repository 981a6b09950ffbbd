"""Stores the data of a node on disk.

`folder` owns the data directory and `engine` the RocksDB database in it, whose key space is defined
in `keys`. Each Raft group has a `raft_log` and `checkpoints`, and each partition a `record_index`.
`durability` syncs writes, `reclaim` frees the space of deleted data, and `disk_watch` reacts to a
full or slow disk.
"""
