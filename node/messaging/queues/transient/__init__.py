"""Keeps queues in the memory of one node: exclusive queues and mailboxes for replies."""
