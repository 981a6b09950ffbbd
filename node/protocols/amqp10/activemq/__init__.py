"""Serves the destinations of ActiveMQ, and local transactions, as Qpid JMS uses them."""
