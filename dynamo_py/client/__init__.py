"""The client library: the public API, and the routing, retries and I/O backends below it.

bucket, results, siblings          start here: `Store`, `Bucket`, results and resolvers
routing/                           node choice, write ids, pacing, `get_many` and bulk writes
transport/                         sessions, attempts, and direct and hedged gets
backends/                          the only code that differs between trio, asyncio and threads
connecting, arguments, urls, tls   open a store
values/, data_types                codecs and typed buckets (pydantic, msgspec); CRDTs
updates/                           `update`, overwrites, deletes, expiry and merging by field
scans/, indexes, parts/            scans and `find`; `ensure_index`; parallel reads and Arrow
strong, locks                      the checks for strong buckets; locks
transactions, isolation/           `Store.transaction`, and the validation of its reads
changes/, snapshots/               the change feed; `Store.snapshot`
admin, users, draining, scrubbing  `Store.admin`
problems/, activity                reports for `doctor`; stats of the cluster's requests
low_level                          records and messages, for jobs that visit every key
"""
