"""Compares the store with etcd and Valkey, using three nodes of each."""
