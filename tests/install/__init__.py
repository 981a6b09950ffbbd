"""Installs the distributions into empty environments outside the checkout."""
