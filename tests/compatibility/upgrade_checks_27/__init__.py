"""The checks that share an upgrade of all nodes from release 48456098, with machine version 27.

They have the form that `upgrade_checks` describes. The MQTT listener is on.
"""
