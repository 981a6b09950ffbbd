"""Implements the commands that show and end what clients are doing."""
