"""Stores the catalog and the partition replicas of a node in RocksDB."""
