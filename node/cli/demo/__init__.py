"""`make demo`: the broker on real input, as a stream and as a work queue at once, while processes
are killed, and a check of every record.

source.py    what is published: the Python standard library, line by line
publish.py   idempotent producers
follow.py    the members of a stream subscription, and what they read
worker.py    a worker of a queue subscription, in a process of its own
workers.py   these processes
tally.py     what each worker did with each record, and whether that is right
kills.py     a worker, a leader and a serving node are killed
outage.py    what a killed leader did to the acknowledgements
verify.py    what was read, against the source
results.py   all of it, against what quorumq promises
display.py   what a person sees meanwhile
run.py       the order of it all; the exit status tells the truth
"""
