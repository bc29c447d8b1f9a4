"""Admits, starts and answers the requests of clients.

client_requests, jobs                   start here: admit, decode and authorize a request
batches, tasks, workers, replies        execute gets and puts, or other requests, and answer
start_queue, upload_quota               shed load; limit large uploads
overdue_writes                          recognizes a delayed write that its client has abandoned
page_turns, change_readers              share the node among scans; wait for changes
lock_requests, lock_queues              order the clients that wait for a lock
committed_reads                         hides uncommitted records on a node without peers
activity, client_loads, group_warnings  the figures of `dyn-cli top`; oversized groups
request_problems, recent_problems       failed and slow requests, for `doctor`
client_reports                          checks the problems that clients report
"""
