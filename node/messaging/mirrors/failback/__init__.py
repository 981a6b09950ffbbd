"""Reports and replaces what a cluster has that conflicts with the quorumq source of a mirror."""
