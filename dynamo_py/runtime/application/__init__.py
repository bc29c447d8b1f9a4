"""Keeps a store and the application in whose process it runs from disturbing each other.

    exiting         closes stores after the application's exit handlers, or once they are dropped
    node_threads    marks the threads of a node, which must never wait for that node
    errands         does work in another thread on behalf of those threads

(docs/design/shared-directories.md)
"""
