"""Gives the bindings of a fanout exchange the behaviour of SNS subscriptions, for any publisher.

model.py    how exchanges and bindings store topics and subscriptions
forms.py    the record that a subscribed queue gets
copies.py   sending those records, with the redrive of the ones that a queue refuses
"""
