"""Lets any process on this machine read a running store's committed records from its files.

The newest version of a record is either in the commit log or in the tables. The process that writes
the store maintains an index of the log, which tells readers where to look.

    index_file    the layout of that index
    publisher     writes it, after each commit and before the commit is acknowledged
    reader        looks a key up, and reads its record from the log
    table_file    reads the other records from SQLite's main file

A reader changes no file, and holds no lock that the writer needs. It may therefore be suspended,
interrupted or killed at any moment. It never reports an error either: if anything is unusual, it
returns `UNKNOWN`, and its caller asks the node. (docs/design/inline-reads.md)
"""
