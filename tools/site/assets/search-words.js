// The vocabulary of the search. After a change, check the results with tools/site/search_site.py.
"use strict";

/** Words that a query ignores, unless it has no other words. */
const COMMON_WORDS = new Set(
  `a about after am an and any are as at be best between by can could did do does doesn don for from
   goes happen happens has have how i if in inside instead into is it its me much my need of on or
   our possible s should so some support supported t than that the their them there this to too use
   using versus via vs want was way we what when where which who why will with would you
   your define definition mean meaning`.split(/\s+/),
);

/** Words that many questions contain, but that say little about their topic. */
const VAGUE_WORDS = `all app application automatically call code create data database db example get
  handle key make new one program python record run store two value work`.split(/\s+/);

/** Words whose stem would be a word with a different meaning. */
const UNSTEMMED_WORDS = new Set(["https", "windows", "redis", "settings", "sizing", "locally"]);

/**
 * Each line has phrases that a user may type, a colon, and the manual's terms for them. A term on
 * the right has at most two words, not counting common words.
 */
const SYNONYMS = `
get started, quickstart, quick start, hello world, beginner, first steps, introduction: tutorial, install, quick start
setup, set up, download, requirements, python version: install
connection string, dsn, uri: url, open_store
pool, connection pool, thread safe, thread safety, multithreading: threads
disconnect: close
connection refused, cannot connect, can t connect, unreachable: NodeUnavailable
env, env var: environment variables
async, await: asyncio, aio
blocking, synchronous: sync client, threads
multiprocessing, gunicorn, uwsgi, multiple processes: fork, several processes
without a server, serverless, in process, standalone, single file, no server: embedded
locally, laptop, local cluster, local development: dev cluster, dev up
mock, fake, stub, unittest: fixture, unit tests
chaos, fault injection, jepsen: simulating, simulator
mac, osx, operating system: macos, platforms

batch, bulk, pipeline, multiple keys, many keys, several keys, one call, one request, at once, multi get: many keys, batch, get_many, overwrite_many
mget, multiget, batchgetitem: get_many
mset, put_many, batchwriteitem: overwrite_many
insert, save, upsert: put, write, overwrite
fetch, retrieve, lookup: get, read
erase, remove, del: delete
delete: remove
append, modify, edit, patch, read modify write: update
empty, reset, truncate, flush, clear, wipe, delete all, delete a bucket, delete bucket: drop_bucket, drop bucket, delete_many
table, collection, namespace, keyspace: bucket
item, document, row, entry: value, key
exists, missing key, not found, default value, keyerror: exists, missing key, key is missing
if not exists, setnx, nx, unique, uniqueness, only if absent: if_absent, unique
pagination, paginate, paging, offset, next page, number of results, limit results, continuation: cursor, page by page, pages, pagination
iterate, enumerate, list keys, all keys, loop over: scan, listing keys
starts with, begins with, wildcard, glob, pattern: prefix
sort, order by, range query, sort key, time series, latest, descending: sorted, ordered scans, newest, reverse
query, search, filter, sql, gsi, where clause: find, secondary indexes
attribute, column: field
number of keys, how many keys: count
aggregate, aggregation, group by, analytics, mapreduce, dataframe, pandas, spark: analysis, dask
ttl, time to live, expire, expiry, evict, auto delete: ttl, expiry, expire
expiration: ttl, expiry, expire
increment, incr, decrement: counter
crdt, data structures, data types: counters sets, crdt
serialize, serializer, pickle, msgpack, encoding, binary: codec
schema, orm, validation, dataclass, pydantic: model, typed buckets
schema migration, schema change, schema evolution, add a field, rename a field: changing a model
blob, image, large file, big file, attachment, photo, video, large value: large values, size limits
big, huge: large
max, maximum, largest, biggest, how big, how large, limitation, restriction: limit, maximum
multiple: several, many

conflict, concurrent writes, concurrent edits, concurrent updates, same time: siblings, conflict, merging
resolution, reconcile: resolve, resolver, merge
partial update, one field, single field: update, fields
lww: last_write_wins, write wins
cas, compare and swap, optimistic, conditional, etag: compare and set, conditional
race, race condition, lost update: update, compare and set
acid, atomic, isolation, rollback, all or nothing: transaction
mvcc, repeatable read: snapshot
mutex, semaphore, only once, one worker, singleton, distributed lock, redlock, leader election, mutual exclusion: lock, lease, leader
strong consistency, strongly consistent, linearizable: strong buckets
stale, read your writes, read my own writes, read your own writes, old value: write guaranteed, stale, degraded
consistency level, tunable: quorum
cap, split brain, network partition, netsplit: network split, split
durable, persistence, persist, data loss, lose data, power loss, fsync: durable, acknowledged write, fdatasync
exception, error handling, handle errors: errors
idempotent, exactly once, duplicate: retry, twice, outcomes
timed out, deadline: timeout
watch, subscribe, pubsub, pub sub, notification, notify, cdc, change data capture, stream, trigger, webhook, listen, realtime, real time: change feed, live updates
websocket, sse, push: browser, sent events, live updates
task queue, job queue, message queue, background jobs, broker: celery, job queue
throttling: rate limit
memoize, memcached: cache
rest api, restful, curl, javascript, nodejs, java, golang, rust, other languages: http api

scale, scale out, scale up, expand, add a node, add node, horizontal: adding node, growing, join
decommission, shrink, scale down, scale in, remove a node: removing node, removing replacing, cluster leave
server, host, instance: node, machine
sharding, shard, consistent hashing: ring, partition
rebalance, reshard: ownership transfer, adding node
replication factor, copies: number of replicas, replication factor
replication: replicas
crash, dies, dead, outage, offline, down, failure: fails, down, lost, failure
failover, high availability, ha, fault tolerance: node fails, node down, availability
datacenter, datacentre, data center, geo, dc, multi region, cross region, wan: regions
rack, az, availability zone: zone
snapshot, dump, back up: backup, export
recover, recovery, undo, undelete, pitr, point in time: restore, recovery
corrupt: damaged, salvage
out of space, disk space: disk full, disk space
data stored, data location, storage path, folder: data directory, data_dir
ram, oom: memory
hardware, capacity, how many nodes: sizing
k8s, helm: kubernetes
docker, podman: container, compose
daemon, service: systemd
zero downtime, without downtime, new version, rolling update: upgrade, rolling
shutdown, shut down, reboot: stop, restart, drain
config, configure, options, tune, parameter, setting: configuration, settings
firewall: ports
monitor, observability, prometheus, grafana: metrics, monitoring, alerts
health, healthcheck, liveness, readiness: health, ready, ping, doctor
debug, diagnose, troubleshoot, not working: troubleshooting, doctor
gui, ui, dashboard, admin panel, web interface: console
cli, shell, terminal: command line
ssl, https, encrypt, mtls: tls, encryption
at rest: disk encryption, stolen disk
secure, harden: security
auth, authentication, login, password, api key: users, credential, password, token
authorization, acl, rbac, role, access control, tenant, multi tenancy, read only: permissions, rights
rotate: renew, replace
fast, speed, qps, benchmark, optimize: performance, faster, throughput
production ready, stable, mature, reliable, battle tested: maturity, ready for production
switch from, move from, coming from, equivalent, boto3: migrating
alternative, difference, comparison: compared
licence, license: licence, license
`;
