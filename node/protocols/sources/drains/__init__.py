"""Moves the messages of other brokers' queues into ordinary queues.

driver.py finds the queues, and queue_drain.py moves the messages of each. The other modules
implement the interfaces of model.py for one kind of source.
"""
