"""Implements `make demo`, which consumes one topic as a stream and as a queue while it kills
processes, and then checks every record. Begin with run.py."""
