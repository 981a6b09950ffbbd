"""Implements `quorumq definitions` with the engine in node/definitions/."""
