"""One module of inputs per protocol or subject.

Every public coroutine function of a module is an input. It takes a `ProbedNode`, sends its input,
waits until the node has dealt with it, and returns the node's answer in a few words. It raises an
exception if the answer shows that the input has missed the code that it was written for.

The inputs of a module share a node, so each uses names of its own. Authentication is disabled,
except for inputs whose names end in `_before_login`. A module may define `node_settings`, an
asynchronous context manager that yields further settings of its node.
"""
