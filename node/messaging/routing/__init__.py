"""Routes messages through exchanges to queues, for every protocol.

service.py      what the broker API and the dead-letter routers use
topology.py     declaring and deleting exchanges, binding and unbinding
barrier.py      making a change known to every node that routes
router.py       from an exchange and routing keys to queues, with matching.py and arguments.py
forms.py        the record that each queue gets, for publishers, transactions and dead letters
copies.py       sending those copies, through copy_steps.py or, for just one, single_copy.py; with
                copy_records.py for their records, fan_out.py for the requests to topics, and
                submission.py for the results
slices.py       dividing a large batch, with back_pressure.py for when a publisher must wait
sns/            what an SNS subscription adds to a binding: its filter, envelope and redrive
publisher.py    batching the messages of one sender, with back-pressure
"""
