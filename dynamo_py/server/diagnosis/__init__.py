"""Finds the causes of a cluster's problems, for `dyn-cli doctor` and the console.

The steps follow Dhalion (Floratou et al., VLDB 2017). Only the first one does I/O.

    examination.py   collects the nodes' measurements in a `Situation`
    rules/           turns symptoms into findings, each with a culprit and a remedy
    symptoms.py      decides whether clients suffer, for `rules/suffering.py`, which runs last
    diagnose.py      hides the findings that another finding explains, and sorts the rest
    condensing.py    merges the findings that many nodes of a large cluster have in common
    summary.py       writes the console's headline

`machines.py` names a machine instead of all its nodes, and `shared_faults.py` merges their
symptoms. Majorities count machines, through `Situation.units_in`.

`contacts.py` quotes why a node does not answer. No remedy is a command that can lose data: the
runbooks have those, after the checks that only an operator can make.

The rules decide by figures and typed reasons (`dynamo_py.wire.reasons`), and only quote a node's
sentences.

`stopping.py` uses the same measurements to decide whether a node can be stopped. `outliers.py`
finds where problems concentrate, and `markup.py` keeps names from becoming commands.
"""
