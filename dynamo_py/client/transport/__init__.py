"""Carries a store's requests to the nodes. Read the modules in this order:

1. `client` composes a runtime (`interfaces`), a `connector` and an optional inline reader.
2. `session` holds the links and the ring, and checks each handshake.
3. `dispatch` starts a request: as one of the `direct_gets`, or at the first node of its `ordering`.
   A new client uses its `first_link` instead.
4. `retries` makes the attempts, and chooses the final error.

Throughout, ``measured`` is the latency tracker for one kind of request, or None if it has none.
"""
