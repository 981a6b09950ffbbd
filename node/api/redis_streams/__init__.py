"""Defines the calls on Redis streams and their consumer groups."""
