"""Maps the destinations of ActiveMQ to queues and topics, for all of its protocols."""
