"""`python -m bench worst-input`: the cost of the most expensive input of each protocol."""
