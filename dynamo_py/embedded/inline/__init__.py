"""Gets that an embedded store answers in the caller's thread, without a request to its node.

    publishing          the node decides when its records may be read in this way
    sources             reads a record from the store's files, or from its memory
    requests            the clients use a source for each ordinary get
    interpreter_lock    readers pause for the threads that serve or await requests

A source returns the reply that the node would have sent, so contexts, siblings, expiry and
resolvers need no second implementation. (docs/design/inline-reads.md)
"""
