"""Manages the partition replicas on this node: applied state, codec, maintenance and compaction."""
