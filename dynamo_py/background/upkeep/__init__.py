"""Local background work that involves no other node: building indexes, and trimming logs.

`index_builder` builds indexes, `log_trimming` trims logs, and `actor_handover` keeps CRDT actors.
"""
