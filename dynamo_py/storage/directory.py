"""The data directory: the identity of its node, and a lock that restricts it to one process.

    LOCK             locked while a process uses the directory; holds its process id
    node.json        the ids of the node and of its cluster
    peers.json       the other members' addresses, if the node may replace a damaged store
    store.sqlite3    the engine's main file; the names of its other files have this prefix
    store.rocksdb    takes its place, also in the names below, if the engine is RocksDB

    store.sqlite3.damaged-20261220T101500Z    a damaged store that was set aside, with its files
    store.sqlite3.damaged-*Z.moving           its main file, while the others are being renamed
    store.sqlite3.damaged-*Z.unchecked        exists while that store may have writes of its own

    admin.token      with security enabled: gives access to this node to anyone who can read it
    audit.log        with security enabled: records who did what

    OWNER, owner.json, node.sock    with ``shared=True``: see `dynamo_py.embedded.sharing`
    log.index        while an embedded node runs: see `dynamo_py.storage.inline_reads`

Invariants:

- ``node.json`` is replaced atomically, so after a crash it has either the old or the new content.
- Once ``node.json`` has a cluster id, neither the cluster id nor the node id changes.
- The engine of a directory never changes.
- A file that could not be read is never overwritten, except for ``peers.json``.

*Named fields* are metadata that is stored with a value, such as its content type. *Intents* and
*marks* are the entries that an unfinished transaction leaves in records.
"""

from __future__ import annotations

import errno
import fnmatch
import os
import random
from collections.abc import Callable, Iterable
from datetime import UTC, datetime
from pathlib import Path
from types import TracebackType
from typing import Annotated, NoReturn

import msgspec

from dynamo_py.errors import InvalidRequest, StorageError, WrongState
from dynamo_py.runtime.observability.shell import command
from dynamo_py.storage.durable_files import (
    SYSTEM_FILES,
    TEMPORARY_SUFFIX,
    Files,
    replace_file,
    sync_directory,
)
from dynamo_py.storage.engine import STORE_NAMES, DamagedStore

FORMAT_VERSION = 1
FORMAT_WITH_FIELDS = 2
"""The format of a directory that may hold records with named fields. Release 0.1 cannot read it."""
_FORMATS = {"sqlite": (FORMAT_VERSION, FORMAT_WITH_FIELDS, 5, 7), "rocksdb": (3, 4, 6, 8)}
"""The formats of each engine's directory: plain, with named fields, also with transactions, and
also with shared holds. RocksDB has its own numbers, because releases before 0.5 would otherwise
start with an empty SQLite file."""
_ENGINES = {number: engine for engine, numbers in _FORMATS.items() for number in numbers}
_WITH_FIELDS = frozenset(number for numbers in _FORMATS.values() for number in numbers[1:])
IN_MEMORY = ":memory:"
"""The ``data_dir`` of an embedded node that has no directory."""
NODE_FILE = "node.json"
PEERS_FILE = "peers.json"
LOCK_FILE = "LOCK"
OWNER_LOCK_FILE = "OWNER"
INDEX_FILE = "log.index"
DATABASE_FILE = STORE_NAMES["sqlite"]
_OWN_FILES = (LOCK_FILE, NODE_FILE, *STORE_NAMES.values(), "admin.token", "audit.log")
"""The name prefixes of the files that belong to a node."""
_ASIDE = ".damaged-"
_MOVING, _UNCHECKED, _CHECKED = ".moving", ".unchecked", ".checked"
KEPT_STORES = f"store.*{_ASIDE}*Z"
"""The pattern of the stores that were set aside. It matches the main file, renamed last."""
MOVING_STORES = KEPT_STORES + _MOVING
"""The pattern of the main file while a store is being set aside."""

_NOT_FOREIGN = frozenset({LOCK_FILE, OWNER_LOCK_FILE, NODE_FILE + TEMPORARY_SUFFIX, "lost+found"})
"""Files that a directory may contain before it has a ``node.json``. ``lost+found`` is allowed
because a new file system contains it."""

Id = Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{32}$")]


def data_directory(named: str, beside: Path | None = None) -> str:
    """Resolve a configured data directory path, and expand ``~`` to the user's home directory.

    A relative path is resolved against ``beside``, which is the directory of the configuration
    file, or against the working directory if ``beside`` is None.

    Release 0.1 took the path literally, relative to the working directory. For compatibility, that
    location is used if it holds a node's data and the resolved location does not.
    """
    literal = Path(named)
    try:
        directory = (beside or Path()) / literal.expanduser()
    except RuntimeError as error:
        raise InvalidRequest(f"data_dir: {named}: {error}") from None
    if directory != literal and holds_node(literal) and not holds_node(directory):
        directory = literal
    return str(directory)


def holds_node(directory: Path) -> bool:
    """Return whether ``directory`` is the data directory of a node."""
    try:
        return (directory / NODE_FILE).exists()
    except OSError:  # The directory is not accessible, which `DataDirectory.open` reports.
        return False


class NodeIdentity(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The content of ``node.json``. ``cluster_id`` is None until the node has joined a cluster."""

    format: int
    node_id: Id
    cluster_id: Id | None
    cluster_name: str
    created_ms: int

    @property
    def engine(self) -> str:
        """The name of the directory's storage engine."""
        return _ENGINES[self.format]

    @property
    def has_transactions(self) -> bool:
        """Whether the store may hold the intents and marks of transactions."""
        return self.format >= format_with_transactions(self.engine)

    @property
    def has_shared_holds(self) -> bool:
        """Whether the store may hold records with several intents."""
        return self.format >= format_with_shared_holds(self.engine)


class _Format(msgspec.Struct):
    """The only field that ``node.json`` has in every version of its format."""

    format: int


class DataDirectory:
    """A data directory that this process has locked. Close it, or use it as a context manager."""

    def __init__(
        self,
        path: Path,
        files: Files,
        *,
        unlock: Callable[[], None],
        identity: NodeIdentity,
        found_lock_stamp: str,
    ) -> None:
        """Use `open` to create an instance."""
        self.path = path
        self._files = files
        self._unlock: Callable[[], None] | None = unlock
        self._identity = identity
        self.found_lock_stamp = found_lock_stamp
        """The `lock_stamp` from just before this process locked the directory."""
        self.peers = _read_peers(path, files)
        """The addresses in ``peers.json``."""

    @classmethod
    def open(
        cls,
        path: Path | str,
        *,
        cluster_name: str,
        random: random.Random,
        now_ms: int,
        engine: str = "sqlite",
        files: Files = SYSTEM_FILES,
    ) -> DataDirectory:
        """Open and lock a data directory, creating it with mode 0700 if it does not exist.

        For a new node, ``random`` generates the node id, and ``now_ms`` is stored as the creation
        time. ``files`` is the file system to use.

        Raises `WrongState` if the directory is in use by another process, belongs to another
        cluster or engine, or contains unrelated files. Raises `StorageError` if it cannot be read
        or written. After an error, nothing but the lock file has changed.
        """
        directory = Path(path)
        prepare_directory(directory, files)
        stamp = _lock_stamp(directory, files)
        unlock = _lock(directory, files)
        try:
            identity = read_identity(directory, files)
            if identity is None:
                identity = NodeIdentity(
                    # Start with the engine's plain format, which the most releases can read.
                    format=_FORMATS[engine][0],
                    node_id=f"{random.getrandbits(128):032x}",
                    cluster_id=None,
                    cluster_name=cluster_name,
                    created_ms=now_ms,
                )
                write_identity(directory, identity, files)
            if identity.engine != engine:
                raise WrongState(
                    f"{directory} uses the engine {identity.engine}, not {engine}: start it with"
                    f" {command('node run', engine=identity.engine)}. To change a node's engine,"
                    " refill the node from an empty directory"
                )
            if identity.cluster_id is None and identity.cluster_name != cluster_name:
                # The node has not joined a cluster yet, so the first name may have been a mistake.
                identity = msgspec.structs.replace(identity, cluster_name=cluster_name)
                write_identity(directory, identity, files)
            if identity.cluster_name != cluster_name:
                raise WrongState(
                    f"{directory} belongs to the cluster {identity.cluster_name!r},"
                    f" not to {cluster_name!r}"
                )
        except BaseException:
            unlock()
            raise
        # Earlier releases created these files with the permissions that the umask allowed.
        files.make_private(directory, _OWN_FILES)
        return cls(directory, files, unlock=unlock, identity=identity, found_lock_stamp=stamp)

    @property
    def is_real(self) -> bool:
        """Whether the directory is on the real file system, rather than a simulated one."""
        return self._files is SYSTEM_FILES

    def lock_stamp(self) -> str:
        """Return a text that changes if the directory is locked again, copied or restored.

        It does not change if the whole file system is restored from a snapshot.
        """
        return _lock_stamp(self.path, self._files)

    @property
    def identity(self) -> NodeIdentity:
        """The content of ``node.json``."""
        return self._identity

    @property
    def has_fields(self) -> bool:
        """Whether the store may hold records with named fields."""
        return self._identity.format in _WITH_FIELDS

    def allow_fields(self) -> None:
        """Durably record in ``node.json`` that the store may hold records with named fields.

        After this, release 0.1 refuses to open the directory. Raises `StorageError` if the file
        cannot be written.
        """
        if not self.has_fields:
            self._set_format(format_with_fields(self._identity.engine))

    def allow_transactions(self) -> None:
        """Like `allow_fields`, but also for intents and marks, which lock out release 0.4."""
        if not self._identity.has_transactions:
            self._set_format(format_with_transactions(self._identity.engine))

    def allow_shared_holds(self) -> None:
        """Like `allow_transactions`, but also for shared holds, which lock out release 0.5."""
        if not self._identity.has_shared_holds:
            self._set_format(format_with_shared_holds(self._identity.engine))

    def _set_format(self, number: int) -> None:
        upgraded = msgspec.structs.replace(self._identity, format=number)
        try:
            write_identity(self.path, upgraded, self._files)
        except StorageError as error:
            # The record that needs the format is not stored, so another node may apply its write.
            raise type(error)(error.message, outcome="not_applied") from error
        self._identity = upgraded

    @property
    def database_path(self) -> Path:
        """The path of the engine's main file."""
        return self.path / STORE_NAMES[self._identity.engine]

    def keep_peers(self, addresses: Iterable[str]) -> None:
        """Store peer addresses outside the store, unless they are known. Raises `StorageError`."""
        if (peers := tuple(sorted(addresses))) != self.peers:
            replace_file(self.path / PEERS_FILE, msgspec.json.encode(peers), files=self._files)
            self.peers = peers

    def kept_store(self) -> str:
        """Return the name of a store that was set aside and has not been deleted, or ""."""
        return max(fnmatch.filter(self._names(), KEPT_STORES), default="")

    def unchecked_store(self) -> str:
        """Like `kept_store`, but ignore the stores from before `mark_checked` or release 0.5."""
        names = self._names()
        kept = fnmatch.filter(names, KEPT_STORES)
        return max((name for name in kept if name + _UNCHECKED in names), default="")

    def mark_checked(self) -> None:
        """Record that other nodes have the writes of all kept stores. Raises `StorageError`."""
        for name in fnmatch.filter(self._names(), KEPT_STORES + _UNCHECKED):
            path = self.path / name
            try:
                self._files.rename(path, path.with_suffix(_CHECKED))
            except OSError as error:
                raise StorageError(f"{path} could not be renamed ({error.strerror})") from error
        sync_directory(self.path, files=self._files)

    def _names(self) -> list[str]:
        try:
            return self._files.names(self.path)
        except OSError as error:
            raise StorageError(f"{self.path} cannot be read ({error.strerror})") from error

    def set_store_aside(self, now_ms: int) -> Path:
        """Rename the engine's files, so that the node can start with an empty store.

        Returns the new path of the main file. Raises `StorageError` if a rename fails. After that
        or a crash, `resume_setting_aside` renames the remaining files.
        """
        names = self._names()
        store = self.database_path.name
        time_s = now_ms // 1000
        while fnmatch.filter(names, _aside_name(store, time_s) + "*"):
            time_s += 1  # Never overwrite a kept store.
        aside = _aside_name(store, time_s)
        # This empty file says that the store may have writes which no other node has.
        replace_file(self.path / (aside + _UNCHECKED), b"", files=self._files)
        # The temporary name lets `resume_setting_aside` recognize an interrupted move.
        self._rename_existing({store: aside + _MOVING})
        self._finish_move(aside)
        return self.path / aside

    def resume_setting_aside(self) -> None:
        """Finish an interrupted `set_store_aside`."""
        for name in fnmatch.filter(self._names(), MOVING_STORES):
            self._finish_move(name.removesuffix(_MOVING))

    def _finish_move(self, aside: str) -> None:
        """Rename the store's remaining files to start with ``aside``, and then its main file."""
        self._rename_existing(_left_behind(self._names(), aside))
        self._rename_existing({aside + _MOVING: aside})  # Last, because it needs its logs.

    def _rename_existing(self, new_names: dict[str, str]) -> None:
        """Rename the files that exist among the keys of ``new_names``, and sync the directory."""
        try:
            for name in sorted(new_names.keys() & self._names()):
                self._files.rename(self.path / name, self.path / new_names[name])
        except OSError as error:
            raise StorageError(
                f"{self.database_path} is damaged, and could not be renamed ({error.strerror})"
            ) from error
        sync_directory(self.path, files=self._files)

    def join_cluster(self, cluster_id: str, node_id: str) -> None:
        """Durably store the ids of the cluster and of the node.

        Does nothing if both are already stored. Raises `WrongState` if a different cluster id or
        node id is stored, and `StorageError` if the file cannot be written.
        """
        assert self._unlock is not None, "closed"
        if self._identity.cluster_id not in (None, cluster_id):
            raise WrongState(
                f"{self.path} belongs to the cluster with id {self._identity.cluster_id},"
                f" not to {cluster_id}"
            )
        if self._identity.cluster_id is None:
            joined = msgspec.structs.replace(self._identity, cluster_id=cluster_id, node_id=node_id)
            write_identity(self.path, joined, self._files)
            self._identity = joined
        elif self._identity.node_id != node_id:
            raise WrongState(
                f"{self.path} belongs to node {self._identity.node_id} of its cluster, not to"
                f" {node_id}: start with an empty directory"
            )

    def close(self) -> None:
        """Unlock the directory. Safe to call more than once."""
        if self._unlock is not None:
            # Keep the lock file, because another process could lock it just before its removal.
            self._unlock()
            self._unlock = None

    def __enter__(self) -> DataDirectory:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()


def _left_behind(names: list[str], aside: str) -> dict[str, str]:
    """Return the old and new names of the files that have yet to follow a moving main file."""
    store = aside.partition(_ASIDE)[0]
    if store in names:  # An earlier release has created a new store since.
        return {}
    own = [n for n in names if n.startswith(store) and not n.startswith(store + _ASIDE)]
    return {name: aside + name.removeprefix(store) for name in own}


def link_moving_store(moving: Path, directory: Path) -> Path:
    """Link a moving store's files into a directory under their final names. Return the main one.

    A store is *moving* if `DataDirectory.set_store_aside` was interrupted, so that only some of its
    files have been renamed. ``moving`` is its main file.
    """
    names, aside = SYSTEM_FILES.names(moving.parent), moving.name.removesuffix(_MOVING)
    # Map current names to final names: for the files that have been renamed, for those that have
    # not, and for the main file.
    moved = {name: name for name in names if name.startswith(aside)}
    for name, final in (moved | _left_behind(names, aside) | {moving.name: aside}).items():
        (directory / final).symlink_to(moving.with_name(name).absolute())
    return directory / aside


def format_with_fields(engine: str) -> int:
    """Return the format of an engine's directory that may hold records with named fields."""
    return _FORMATS[engine][1]


def format_with_transactions(engine: str) -> int:
    """Return the format of an engine's directory that may also hold intents and marks."""
    return _FORMATS[engine][2]


def format_with_shared_holds(engine: str) -> int:
    """Return the format of a directory that may hold records with several intents."""
    return _FORMATS[engine][3]


def is_set_aside(name: str) -> bool:
    """Return whether a file with this name belongs to a store that was set aside."""
    return _ASIDE in name


def _aside_name(store: str, time_s: int) -> str:
    return f"{store}{_ASIDE}{datetime.fromtimestamp(time_s, UTC):%Y%m%dT%H%M%SZ}"


def prepare_directory(directory: Path, files: Files = SYSTEM_FILES) -> None:
    """Create a missing directory, and reject one with unrelated files. See `DataDirectory.open`."""
    _create_directory(directory, files)
    try:
        _refuse_foreign_files(directory, files)
    except WrongState:
        # Look again, because another process may have created its store during the first listing.
        _refuse_foreign_files(directory, files)


def _create_directory(directory: Path, files: Files) -> None:
    """Create a directory and its missing parents durably. Raises `StorageError`."""
    try:
        missing = [each for each in (directory, *directory.parents) if not files.is_directory(each)]
        if directory in missing:
            files.make_directory(directory)
            # Sync newly created parents too, because losing a parent would lose the directory.
            for created in missing:
                sync_directory(created.parent, files=files)
    except (FileExistsError, NotADirectoryError) as error:
        raise StorageError(
            f"the directory {directory} cannot be made: a file has that name, or stands above it"
        ) from error
    except OSError as error:
        raise StorageError(
            f"the directory {directory} cannot be made ({error.strerror})"
        ) from error


def _refuse_foreign_files(directory: Path, files: Files) -> None:
    """Raise `WrongState` if a directory has no ``node.json``, but has a store or other files."""
    try:
        names = set(files.names(directory))
    except OSError as error:
        raise StorageError(
            f"the directory {directory} cannot be read ({error.strerror})"
        ) from error
    foreign = sorted(names - _NOT_FOREIGN)
    if names.intersection(STORE_NAMES.values()) and NODE_FILE not in names:
        refuse_lost_identity(directory)
    if foreign and NODE_FILE not in names:
        raise WrongState(
            f"{directory} is not a data directory and not empty (it holds {foreign[0]!r}):"
            " choose another one"
        )


def refuse_lost_identity(directory: Path) -> NoReturn:
    """Raise `WrongState`, with damage as its cause, for a store without a ``node.json``."""
    raise WrongState(
        f"{directory} has a store but no {NODE_FILE}. If it is a data directory,"
        f" {command('salvage', directory, 'NEW_DIR')} creates that file again"
    ) from DamagedStore(f"{NODE_FILE} is missing")


def _lock(directory: Path, files: Files) -> Callable[[], None]:
    """Lock the directory, and return a function that unlocks it."""
    file = directory / LOCK_FILE
    try:
        return files.lock(file)
    except BlockingIOError as error:
        holder = lock_holder(file, files)
        is_own = holder == str(os.getpid())  # For example, if a notebook cell is run twice.
        advice = ", this one: close the node that has it" if is_own else ": stop that one first"
        raise WrongState(
            f"the data directory {directory} is in use by process {holder}{advice}"
        ) from error
    except OSError as error:
        raise StorageError(f"{file} cannot be locked ({error.strerror})") from error


def _lock_stamp(directory: Path, files: Files) -> str:
    """Return the inode and change time of the lock file, which no copy can preserve, or ""."""
    if files is not SYSTEM_FILES:
        return "simulated"  # A simulated rollback restores a snapshot of the whole disk.
    try:
        status = (directory / LOCK_FILE).stat()
    except OSError:
        return ""
    return f"{status.st_ino}/{status.st_ctime_ns}"


def lock_holder(file: Path, files: Files = SYSTEM_FILES) -> str:
    """Return the process id in the lock file, or "unknown" if it cannot be read."""
    try:
        content = files.read(file)
    except OSError:
        return "unknown"
    return content.decode("ascii", "replace").strip() or "unknown"


def _read_peers(directory: Path, files: Files) -> tuple[str, ...]:
    try:
        return msgspec.json.decode(files.read(directory / PEERS_FILE), type=tuple[str, ...])
    except OSError, msgspec.MsgspecError, UnicodeDecodeError:
        return ()  # The running node writes the file again.


def read_identity(directory: Path, files: Files = SYSTEM_FILES) -> NodeIdentity | None:
    """Read ``node.json``, or return None if it is missing. Raises `DamagedStore` if damaged."""
    file = directory / NODE_FILE
    try:
        content = files.read(file)
    except FileNotFoundError:
        return None
    except OSError as error:
        # A bad sector counts as damage, unlike other errors such as a missing permission.
        if error.errno == errno.EIO:
            raise _damaged_identity(directory, error.strerror) from error
        raise StorageError(f"{file} cannot be read ({error.strerror})") from error
    try:
        version = msgspec.json.decode(content, type=_Format).format
        if version not in _ENGINES:
            raise StorageError(
                f"{file} has format {version}, and this release reads formats up to"
                f" {max(_ENGINES)}: start the node with the release that last used it"
            )
        # The format number names the engine. If another engine's store is here, the number is
        # wrong.
        stores = _stores_in(directory, files)
        if stores and STORE_NAMES[_ENGINES[version]] not in stores:
            raise _damaged_identity(directory, f"its format does not fit {stores[0]}")
        return msgspec.json.decode(content, type=NodeIdentity)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise _damaged_identity(directory, error) from error


def _stores_in(directory: Path, files: Files) -> list[str]:
    try:
        return [name for name in files.names(directory) if name in STORE_NAMES.values()]
    except OSError as error:
        raise StorageError(f"{directory} cannot be read ({error.strerror})") from error


def _damaged_identity(directory: Path, reason: object) -> DamagedStore:
    return DamagedStore(
        f"{directory / NODE_FILE} is damaged: {reason}; it was left as it is."
        f" {command('salvage', directory, 'NEW_DIR')} creates it again"
    )


def write_identity(directory: Path, identity: NodeIdentity, files: Files = SYSTEM_FILES) -> None:
    """Replace ``node.json`` atomically and durably. Raises `StorageError`."""
    content = msgspec.json.format(msgspec.json.encode(identity), indent=2) + b"\n"
    replace_file(directory / NODE_FILE, content, files=files)
