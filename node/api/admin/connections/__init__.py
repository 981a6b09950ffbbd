"""Lists and closes the connections of clients, across protocols and nodes."""
