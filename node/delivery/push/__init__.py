"""Pushes the messages of queues to consumers whose connections this node serves."""
