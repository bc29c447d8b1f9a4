"""Transactions as JSON documents, for ``POST /transactions`` and `dyn-cli transaction`."""
