"""Tests how readers, queues and maintenance treat the records of transactions."""
