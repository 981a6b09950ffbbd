"""Implements calls between nodes, and the deadlines, errors and paging that services share."""
