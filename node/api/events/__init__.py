"""Records the audited changes in the event log, and shows that log within a caller's rights."""
