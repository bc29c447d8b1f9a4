"""Power failures under a real file system. docs/contributing/system-tests.md has the method.

fuse         serves disk images, and records their writes and flushes
recording    reads that record, and rebuilds an image as a power failure could leave it
disks        formats and mounts the images
nodes        runs nodes and commands
history      writes values, and knows which of them must survive
scenarios    the work that is recorded
__main__     runs one scenario, in the namespaces that tests/system/test_power.py creates
"""
