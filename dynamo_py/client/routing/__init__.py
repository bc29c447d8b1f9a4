"""Chooses a node for each request, sends the request, and retries it.

requests, router                start here: the interface, and the choice of a node
distances, detours, node_stats  prefer near nodes and open links; share latencies
writes, lanes                   write ids, with which a retried put is applied only once
attempts, steps                 the error after several attempts, or several requests
many_gets, copies               `get_many`; comparing the replies of a direct get
bulk, bulk_pacing, bulk_outage  bulk writes
pacing, upload_window           bound the calls and the bytes in flight
everywhere, region_guard        ``w="everywhere"`` with nothing to write; staying in one region
side_writes                     notices when a retried function changes a key that it has read
"""
