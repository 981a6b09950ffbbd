"""The checks that share an upgrade of all nodes from release 11b16a28, with machine version 29.

They have the form that `upgrade_checks` describes. The MQTT listener is on.
"""
