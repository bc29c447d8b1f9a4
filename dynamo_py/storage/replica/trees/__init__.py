"""Merkle trees and range digests, with which two replicas find their differences."""
