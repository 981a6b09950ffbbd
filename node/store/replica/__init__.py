"""Manages the partition replicas on this node: applied state, codec, clocks and compaction."""
