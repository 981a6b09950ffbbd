"""Serves the calls with which `quorumq backup` reads a cluster and fills it."""
