"""Consuming subscriptions, through any node: service.py has Consume and Ack, consumer_stream.py
what is said to a consumer of either kind.

Queue subscriptions, whose consumers share records:

session.py       a consumer's stream on the node that serves it; its window is shared in window.py
pulling.py       leases by request and answer; receipts.py: the strings that settle them
settling.py      settlements, asked from whoever leads
node_link.py     between that node and those that lead partitions; leader_link.py is its other end
leading.py       what a node does for the partitions it leads
dispatcher.py    one of them: a command a turn for all that consumers said and are given
queue_leader.py  one of its subscriptions; who gets which record is decided in granting.py
deadlines.py     leases and records whose time is over
settle_calls.py  settlements on their way into the log
dead_letters.py  what was given up, on its way to the dead-letter topic
redriver.py      dead letters on their way back: an operation (redriving.py); letters.py: their form
sorting.py       records that are not simply delivered in order: priority, delay, expiry, filters
ready_rows.py    which of those that wait is next; tenants take turns
attached.py      a consumer as a leader sees it
messages.py      a lease as the message that brings its records; batch_sizes.py: how large that is

idle_subscriptions.py deletes those of either kind that nobody uses, if they say so.

Stream subscriptions, whose consumers share partitions:

stream_session.py   a consumer's stream on the node that serves it
stream_feed.py      the records of its partitions, within its window
stream_commits.py   its commits, on their way to the partitions
owners.py           what leaders do: each says who has its partition
sharing.py          who should have which partitions
"""
