"""Maps the destinations of JMS and STOMP clients to queues and topics."""
