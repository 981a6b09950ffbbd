"""Implements named queues, which are replicated or held by one node, for every protocol."""
