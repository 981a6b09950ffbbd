"""Defines the calls that declare named queues and consume from them."""
