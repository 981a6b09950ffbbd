"""Answers TraceRecord from the state and log entries that partitions keep."""
