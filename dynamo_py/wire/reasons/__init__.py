"""Typed reasons, which let programs act on a node's reports without reading its sentences.

kinds.py       the kinds of reasons, and the causes of errors
sentences.py   builds each kind of `Reason` from its data, and has its only wording
released.py    gets the same reasons from the sentences of releases before 0.6
"""
