"""A scripted server for client tests that need an exact fault, such as one lost reply.

Tests that need only a working broker belong in tests/simulation/client.
"""
