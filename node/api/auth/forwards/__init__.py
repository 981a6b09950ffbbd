"""Indexes dead-letter targets and alternate exchanges by their destinations, for RoutedDenies.

Suppose that a user may not consume the queue `payroll`, whose dead letters go to `failed`. Then
it may not consume `failed` either, so a check of `failed` must find `payroll`. But the catalog has
such a *forward* only in the settings of its source, and it keeps shared queues on disk, so a check
cannot search them all. Each node therefore keeps an index from targets to sources.

    endpoints.py   names the two ends of a forward
    routes.py      reads from the catalog where the messages of one endpoint go
    table.py       stores the forwards by source and by target
    coverage.py    says which endpoints the index must have
    work.py        queues the work on the index, and runs it a step at a time
    index.py       decides what work a change to the catalog requires, and answers the checks
"""
