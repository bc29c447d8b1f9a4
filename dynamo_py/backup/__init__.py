"""Client-side code that takes, checks and restores backups of a running cluster.

format, taking                 start here: the files, and how a full backup is taken
cuts, regions, damage          hold a consistent cut; check the region's lag; verify the source
unfinished, claims, retention  resume a backup; separate concurrent runs; ``--keep``
increments, chains/            incremental backups, and ``restore --at``
places, object_store, urls     folders and object stores
reading, restore/, fencing     read, restore and compare a backup; fencing tokens afterwards
sending, jobs                  retries and progress files, which imports use too
"""
