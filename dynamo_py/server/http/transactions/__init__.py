"""Transactions as JSON documents, for ``POST /transactions`` and `dyn-cli transaction`.

Start with `document`, the parser. `committing` commits a transaction, and `routes` serves it.
"""
