"""Holds the catalog command that gives a topic another name."""
