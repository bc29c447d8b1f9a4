"""A demo application: a shopping cart that never loses an item.

PYTEST_DONT_REWRITE: see `pytest_dynamo_py`.
"""
