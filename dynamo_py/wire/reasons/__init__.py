"""Typed reasons, which let programs act on a node's reports without reading its sentences.

kinds.py       the kinds of reasons, and the causes of errors
sentences.py   builds each kind of `Reason` from its data, and has its only wording
compat.py      gets the same reasons from the sentences of releases before 0.6
advice.py      gives an error one advice for Python and another for a shell
"""
