"""Anti-entropy: comparing replicas with Merkle trees.

Each replica of a partition has a Merkle tree with a root, 32 inner nodes and 1,024 leaves.
docs/design/anti-entropy.md explains the design. All hashes use MurmurHash3 x64 128 with seed 0:

- The *digest* of a record is the first 64 bits of the hash of three concatenated parts: the length
  of the routing key (uint32, big-endian), the routing key, and the record.
- The leaf of a key comes from the hash that also gives its position on the ring. The position is
  the first 64 bits of that hash, and the leaf number is the lowest 10 bits of the second 64 bits.
- The hash of a leaf is the XOR of the digests of its records.
- The hash of an inner node or the root is computed from the hashes of its 32 children, each written
  as a big-endian uint64. It is 0 if all of them are 0.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from dynamo_py.wire.messages import Counter, Message, Request, message, node_request

BLOCK_PARTITIONS: Final = 64
"""Number of partitions that one hash in `RootSums` covers."""
SUMMED_PARTITIONS_MAX: Final = 1024
"""Maximum number of partitions in one `GetRootSums`."""


class PartitionPlacement(NamedTuple):
    """A partition, together with the sender's view of which nodes store it."""

    partition: Counter
    """The partition number."""
    placement_digest: Counter
    """The sender's placement digest for the partition."""


@message(54)
class Roots(Message, frozen=True):
    """The reply to `GetRoots`."""

    roots: list[Counter | None]
    """The root hash of each partition, in request order. It is None if the replying node has a
    different placement for that partition, or has not built the tree yet."""
    bootstrapping: list[Counter]
    """The indices in ``roots`` of the replicas that the replying node is still bootstrapping."""


@node_request(53, changes_state=False)
class GetRoots(Request[Roots], frozen=True):
    """Request the root hashes of the Merkle trees of several partitions."""

    asked: list[PartitionPlacement]
    """The partitions to compare."""


@message(225, since=4)
class RootSums(Message, frozen=True):
    """The reply to `GetRootSums`."""

    sums: list[Counter | None]
    """One hash for each block of 64 requested partitions, in request order. For each partition of
    the block, the node takes the XOR of the digests of its records. It then hashes these numbers as
    `GetRootSums` describes. An entry is None if one of the block's Merkle trees is not built yet.
    The list is empty if the replying node has a different placement."""


@node_request(224, changes_state=False, since=4)
class GetRootSums(Request[RootSums], frozen=True):
    """Request one hash for each block of 64 partitions, so that equal blocks need no `GetRoots`.

    In this request and its reply, the *sum* of some numbers is a hash, and not their arithmetic
    sum. Concatenate the numbers, each as a big-endian uint64, and compute the Merkle tree digest of
    a record with these bytes and an empty key.
    """

    runs: list[tuple[Counter, Counter]]
    """The partitions to compare, as ranges that each have a first partition and a count. At most
    1,024 partitions are allowed in total."""
    placement_sum: Counter
    """The sum (the hash described above) of the sender's placement digests for these partitions."""


@message(56)
class TreeHashes(Message, frozen=True):
    """The reply to `GetTree`."""

    hashes: list[Counter]
    """The 32 child hashes of each requested tree node, in request order. The list is empty if the
    tree has not been built yet."""


@node_request(55, changes_state=False)
class GetTree(Request[TreeHashes], frozen=True):
    """Request the child hashes of some nodes in a partition's Merkle tree."""

    partition: Counter
    """The partition number."""
    placement_digest: int
    """The sender's placement digest for the partition."""
    level: Counter
    """The depth of the tree nodes whose children are requested: 0 for the root, or 1 for the 32
    inner nodes."""
    indices: list[Counter]
    """The indices of these tree nodes within their level. At most 32 are allowed."""


class RangeSum(NamedTuple):
    """The combined digest of a range of consecutive keys in a replica."""

    end: bytes | None
    """The last routing key in the range, or None if the range has no upper bound. A key ends a
    range if its Merkle tree leaf number is a multiple of 256. This depends only on the key, so all
    replicas choose the same ranges. A node that is in the middle of splitting a range may
    temporarily omit such a boundary, or use another key as a boundary."""
    digest: Counter | None
    """The XOR of the digests of the records in the range, or None if it is currently unknown."""


@message(130, since=2)
class RangeSums(Message, frozen=True):
    """The reply to `GetRangeSums`."""

    ranges: list[RangeSum]
    """Consecutive ranges in key order. The list is empty if the Merkle tree has not been
    built yet."""


@node_request(129, changes_state=False, since=2)
class GetRangeSums(Request[RangeSums], frozen=True):
    """Request the digests of key ranges, to locate the differences between two large replicas."""

    partition: Counter
    """The partition number."""
    placement_digest: int
    """The sender's placement digest for the partition."""
    start: bytes
    """The routing key after which the first requested range starts. Empty to start at the beginning
    of the partition."""


@message(229, since=4)
class SpanSums(Message, frozen=True):
    """The reply to `GetSpanSums`."""

    digests: list[Counter | None]
    """One entry for each requested bound. It is None if the bound is unusable, because no key range
    of this replica starts or ends there. Otherwise, it is the XOR of the digests of all records
    from the first usable bound (exclusive) to this bound (inclusive). The XOR of two entries is
    thus the digest of the span between them. The list is empty if the Merkle tree has not been
    built yet."""


@node_request(228, changes_state=False, since=4)
class GetSpanSums(Request[SpanSums], frozen=True):
    """Request the digests of *spans*, each of which combines several adjacent key ranges.

    Comparing a few large spans first lets the sender narrow down a difference without fetching
    every `RangeSum`.
    """

    partition: Counter
    """The partition number."""
    placement_digest: int
    """The sender's placement digest for the partition."""
    bounds: list[bytes | None]
    """The boundaries between the spans, as at most 256 ascending routing keys. Each is the ``end``
    of a `RangeSum`. An empty key stands for the start of the partition, and None for its end."""


class LeafRow(NamedTuple):
    """A summary of one record, without its values."""

    key: bytes
    """The routing key."""
    context: bytes
    """The record's version vector, encoded as a context."""
    digest: Counter
    """The record's digest, as used in Merkle trees."""


@message(58)
class Leaves(Message, frozen=True):
    """The reply to `GetLeaves`."""

    rows: list[LeafRow]
    """The records whose digest is not in the request's ``known`` list, in key order."""
    unknown: list[Counter]
    """The sender's records that this node lacks, as indices into the request's ``known`` list. Only
    the keys up to ``reached`` have been checked."""
    reached: bytes | None
    """The last routing key that the node examined. Send it as ``start`` to continue. It is None if
    the node examined the whole range."""


@node_request(57, changes_state=False)
class GetLeaves(Request[Leaves], frozen=True):
    """Ask which records in some Merkle tree leaves differ from the sender's records."""

    partition: Counter
    """The partition number."""
    placement_digest: int
    """The sender's placement digest for the partition."""
    leaves: list[Counter]
    """The leaf numbers, from 0 to 1,023. An empty list means all leaves."""
    start: bytes
    """The routing key after which to start, or empty for no lower bound."""
    end: bytes | None
    """The last routing key to include, or None for no upper bound."""
    known: list[Counter]
    """The digests of the sender's own records in these leaves and this key range. The reply omits
    records that have one of these digests."""
    urgent: bool = False
    """Whether writes are waiting for the reply. If so, the node bypasses its throttle for
    background work."""


@message(60)
class Records(Message, frozen=True):
    """The reply to `GetRecords`. It may cover only the first part of the requested keys."""

    rows: list[tuple[bytes, bytes]]
    """Pairs of a routing key and its record. Keys without a record are omitted."""
    answered: Counter
    """The number of requested keys that the node read, counted from the first key. Request the
    remaining keys again."""
    damaged: list[bytes]
    """The routing keys whose record failed its checksum."""


@node_request(59, changes_state=False)
class GetRecords(Request[Records], frozen=True):
    """Request the records of several keys from the receiving node's own replica."""

    partition: Counter
    """The partition number."""
    placement_digest: int
    """The sender's placement digest for the partition."""
    keys: list[bytes]
    """The routing keys to read."""
