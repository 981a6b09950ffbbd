"""Translates an export of RabbitMQ into definitions, and the result of a run back into its terms.

definitions.py reads the JSON, and parser.py translates it into an `Export` (export.py) without a
cluster. fitting.py and folding.py complete what depends on the cluster. report.py renders the
result of an import.
"""
