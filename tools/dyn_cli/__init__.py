"""The `dyn-cli` command-line tool.

PYTEST_DONT_REWRITE: see `pytest_dynamo_py`.
"""
