"""Decides which records retention and compaction remove, and tracks the gaps they leave."""
