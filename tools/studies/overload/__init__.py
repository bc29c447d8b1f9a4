"""Measures how real nodes behave if they receive more requests than they can serve.

kinds.py        one call for each kind of request
http_client.py  the client for the HTTP requests among them
loads.py        closed loops, open loops and bursts of such calls
generator.py    the process that runs those loads
stores.py       starts the nodes and the generators
processors.py   their cores and CPU quotas
trials.py       a spike and a burst, and their targets
plot.py         goodput against offered load, beside etcd
"""
