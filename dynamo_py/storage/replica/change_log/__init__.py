"""The change log, which records which keys this node has stored, and when."""
