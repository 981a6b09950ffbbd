"""Issues, loads and reloads the certificates of a node."""
