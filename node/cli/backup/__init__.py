"""Backups. `service/` runs in the nodes; the other modules run in `quorumq backup`."""
