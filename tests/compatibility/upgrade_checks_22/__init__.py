"""The checks that share an upgrade from release 5d78f39d, which has machine version 22.

They have the form that `upgrade_checks` describes. The MQTT listener is on from the start.
"""
