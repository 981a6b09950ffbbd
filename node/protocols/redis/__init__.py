"""Serves Redis Streams."""
