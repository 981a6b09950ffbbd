"""Converts a file in quorumq's format to messages, and back. It needs no cluster."""
