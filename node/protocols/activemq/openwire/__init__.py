"""Serves OpenWire, the protocol of the JMS client of ActiveMQ Classic."""
