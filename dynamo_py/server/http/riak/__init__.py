"""Implements Riak KV's HTTP API, with its routes, headers and status codes, on this store.

objects, found, written, conditions  start here: read and write a key
names, properties, bucket_types      buckets
data_types, operations, counters     CRDTs
lists, indexes, term_regex           listings and index queries
"""
