"""Read-modify-write updates: their retries, backoff and queueing.

update, update_queue, backoff  start here: `Bucket.update`, its queue and its pauses
overwrites, deletes, expiry    overwrite without a get; delete; change an expiry time
by_field/                      merging by field
time_budget, turns             the timeout and the order of transactions
"""
