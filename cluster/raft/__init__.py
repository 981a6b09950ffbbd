"""The Raft algorithm for one group. It has no I/O or clock, and its random source is injected."""
