"""Copies the streams of a Redis server, with their groups and pending entries."""
