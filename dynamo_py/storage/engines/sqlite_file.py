"""The SQLite file: how it is opened, which formats it has had, and what its errors mean.

The format is the pair (application id, user version), which SQLite keeps in the file's header. A
file of another program, or of a newer version of this one, is refused before anything in it is
changed; an older version is upgraded when the file is opened. A file without any table and with
neither number is new, or the process ended while it was being made: its tables are created in one
transaction.

    format 1  the number of batches is in a table of its own
    format 2  it is in the table of totals
    format 3  newer rows may be in a log beside the file, where older programs would not look
    format 4  large values may be in a table of their own, to which their rows refer

A new file has format 3, and gets format 4 with the first value in that table. So a node can be put
back to release 0.1 as long as it has not stored one (`NodeStorage.allow_large_table`).
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from dynamo_py.errors import DiskFull, StorageError, SyncFailed
from dynamo_py.runtime.process_limits import explanation
from dynamo_py.storage.durable_files import create_private, rewrite
from dynamo_py.storage.engine import DamagedStore, Space

APPLICATION_ID = 0x64796E6F  # "dyno"
FORMAT_VERSION = 3
FORMAT_WITH_LARGE_TABLE = 4
PAGE_BYTES = 8192
CACHE_BYTES = 16 * 1024 * 1024
"""For each of the two connections; beyond it the operating system's cache serves."""

LOG_FILE_BYTES = 64 * 1024 * 1024
"""The size to which SQLite's log is cut when it starts over; up to there it is overwritten."""

BUSY_TIMEOUT_S = 1.0
"""How long to wait for another program that has locked the file, such as a backup."""

REWRITTEN_BYTES_MAX = 64 * 1024 * 1024
"""How much a file may hold that is written as a whole when it is opened."""

STATEMENTS_CACHED = 256
SQLITE_VERSION_MIN = (3, 32, 0)
"""The first version that allows 32,766 variables in a statement."""

BATCHES = 0
"""The row of the table of totals that counts batches: no space has this number."""

TABLES: dict[Space, str] = {
    Space.RECORDS: "records",
    Space.HINTS: "hints",
    Space.META: "meta",
}
LARGE_TABLE = "large_values"
"""Holds the values of rows of all spaces; each such row has the id in place of its value."""
MOVED_TABLE = "moved_until"
"""Has the last record that was looked at while large values are moved into their table."""


@contextmanager
def opening(path: Path) -> Iterator[None]:
    """Raise `DamagedStore` if the file turns out to be damaged while it is opened."""
    try:
        yield
    except sqlite3.Error as error:
        if _is_damage(error):
            raise DamagedStore(translated(error, path).message) from error
        raise translated(error, path) from error
    except StorageError as error:
        if isinstance(error.__cause__, sqlite3.Error) and _is_damage(error.__cause__):
            raise DamagedStore(error.message) from error.__cause__
        raise


def open_writer(path: Path) -> sqlite3.Connection:
    """The one connection that writes. Creates or upgrades the file where needed."""
    if sqlite3.sqlite_version_info < SQLITE_VERSION_MIN:
        needed = ".".join(map(str, SQLITE_VERSION_MIN))
        raise StorageError(
            f"SQLite {sqlite3.sqlite_version} is too old, {needed} is needed:"
            " use a Python that has it"
        )
    _check_header(path)
    try:
        with suppress(FileNotFoundError):  # After a clean end there is no log.
            rewrite(path.with_name(f"{path.name}-wal"))
    except OSError as error:
        raise StorageError(f"{path}-wal could not be written ({error.strerror})") from error
    with suppress(OSError):  # SQLite meets the same error.
        create_private(path)  # SQLite gives the files beside it the same mode.
    try:
        writer = _connect(path, mode="rwc")
        try:
            _prepare(writer, path)
        except BaseException:
            writer.close()
            raise
    except sqlite3.Error as error:
        raise translated(error, path) from error
    return writer


def _check_header(path: Path) -> None:
    """Raise `DamagedStore` for damage that SQLite would take for a newer format of its own."""
    try:
        with path.open("rb") as file:
            header = file.read(100)
    except OSError:
        return  # There is no file yet, or SQLite meets the same error.
    if len(header) == 100 and (max(header[18:20]) > 2 or int.from_bytes(header[44:48]) > 4):
        raise DamagedStore(f"{path} is damaged: its header is not sound")


def open_reader(path: Path) -> sqlite3.Connection:
    """The one connection that reads. It is opened read-only."""
    try:
        reader = _connect(path, mode="ro")
        # A damaged row may claim to be text: it must fail its checksum, not its decoding.
        reader.text_factory = bytes
        return reader
    except sqlite3.Error as error:
        raise translated(error, path) from error


def _connect(path: Path, *, mode: str) -> sqlite3.Connection:
    connection = sqlite3.connect(
        f"{path.absolute().as_uri()}?mode={mode}",
        uri=True,
        timeout=BUSY_TIMEOUT_S,
        isolation_level=None,  # Transactions are begun and committed explicitly.
        check_same_thread=False,  # Each batch may be written by another thread.
        cached_statements=STATEMENTS_CACHED,
    )
    connection.execute(f"PRAGMA cache_size = {-CACHE_BYTES // 1024}")
    return connection


def _prepare(writer: sqlite3.Connection, path: Path) -> None:
    is_new = _is_new(writer, path)
    if is_new:
        writer.execute(f"PRAGMA page_size = {PAGE_BYTES}")
        writer.execute("PRAGMA auto_vacuum = INCREMENTAL")
    (journal_mode,) = writer.execute("PRAGMA journal_mode = WAL").fetchone()
    if journal_mode != "wal":
        raise StorageError(f"{path} cannot be opened with a write-ahead log on this file system")
    writer.execute("PRAGMA wal_autocheckpoint = 0")
    writer.execute(f"PRAGMA journal_size_limit = {LOG_FILE_BYTES}")
    writer.execute("PRAGMA fullfsync = ON")  # For macOS: see `durable_files.sync_file`.
    # Some builds write zeros over what is deleted, so that this takes as long as storing it.
    writer.execute("PRAGMA secure_delete = OFF")
    # SQLite copies the pages that a statement changes, in case it fails half-way. By default the
    # copies go into a file, which is made and removed for each batch.
    writer.execute("PRAGMA temp_store = MEMORY")
    if is_new:
        _create_tables(writer)
    else:
        _check_if_noted(writer, path)
        if version_of(writer) < FORMAT_VERSION:
            _upgrade(writer)
        _allow_shrinking(writer)
    # Release 0.1 ignores this table, and can read the file as long as it is empty.
    writer.execute(
        f"CREATE TABLE IF NOT EXISTS {LARGE_TABLE} (id INTEGER PRIMARY KEY, value BLOB NOT NULL)"
    )


def version_of(writer: sqlite3.Connection) -> int:
    """The file's format."""
    (version,) = writer.execute("PRAGMA user_version").fetchone()
    assert isinstance(version, int)
    return version


def _is_new(writer: sqlite3.Connection, path: Path) -> bool:
    """Whether the file has no tables yet. Raises `StorageError` for a format not known here."""
    (application_id,) = writer.execute("PRAGMA application_id").fetchone()
    version = version_of(writer)
    tables = {name for (name,) in writer.execute("SELECT name FROM sqlite_master")}
    if (application_id, version, len(tables)) == (0, 0, 0):
        return True
    is_ours = tables >= set(TABLES.values())
    if (application_id == APPLICATION_ID) != is_ours or (is_ours and version >> 8):
        raise DamagedStore(f"{path} is damaged: its header does not fit its tables")
    if not is_ours:
        raise StorageError(f"{path} is a database of another program; it was left as it is")
    if not 1 <= version <= FORMAT_WITH_LARGE_TABLE:
        raise StorageError(
            f"{path} has format {version}, and this program reads formats up to"
            f" {FORMAT_WITH_LARGE_TABLE}"
        )
    return False


def _create_tables(writer: sqlite3.Connection) -> None:
    writer.execute("BEGIN IMMEDIATE")
    for table in TABLES.values():
        writer.execute(
            f"CREATE TABLE {table} (partition INTEGER NOT NULL, key BLOB NOT NULL,"
            " value BLOB NOT NULL, checksum INTEGER NOT NULL,"
            " PRIMARY KEY (partition, key)) WITHOUT ROWID"
        )
    # How much each table holds, updated in the transactions that change the tables. The row of
    # batches has twice their number: its lowest bit gives a transaction without a batch something
    # to write, and so a reason to sync. All of it is in one page, which each commit writes.
    writer.execute("CREATE TABLE totals (space INTEGER PRIMARY KEY, rows INTEGER, bytes INTEGER)")
    numbers = [BATCHES, *(space.value for space in Space)]
    writer.executemany("INSERT INTO totals VALUES (?, 0, 0)", [(number,) for number in numbers])
    writer.execute(f"PRAGMA application_id = {APPLICATION_ID}")
    writer.execute(f"PRAGMA user_version = {FORMAT_VERSION}")
    writer.execute("COMMIT")


def _upgrade(writer: sqlite3.Connection) -> None:
    """Bring a file of format 1 or 2 to format 3."""
    writer.execute("BEGIN IMMEDIATE")
    if version_of(writer) == 1:
        writer.execute(f"INSERT INTO totals SELECT {BATCHES}, count, 0 FROM syncs")
        writer.execute("DROP TABLE syncs")
    writer.execute(f"PRAGMA user_version = {FORMAT_VERSION}")
    writer.execute("COMMIT")


def begin_large_table(writer: sqlite3.Connection) -> None:
    """Give the file format 4, within a transaction. Large values of before are moved later."""
    writer.execute(f"CREATE TABLE {MOVED_TABLE} (partition INTEGER, key BLOB)")
    writer.execute(f"INSERT INTO {MOVED_TABLE} VALUES (-1, x'')")
    writer.execute(f"PRAGMA user_version = {FORMAT_WITH_LARGE_TABLE}")


def _damage_note(path: Path) -> Path:
    """An empty file that is there once the store was found damaged while it was in use."""
    return path.with_name(f"{path.name}-damaged")


def _check_if_noted(writer: sqlite3.Connection, path: Path) -> None:
    """Raise `DamagedStore` if damage was noted and is still there.

    Only then is all of the file read: that takes a second or more for each GB.
    """
    note = _damage_note(path)
    if note.exists():
        (found,) = writer.execute("PRAGMA quick_check(1)").fetchone()
        if found != "ok":
            reason = found.splitlines()[-1]
            raise DamagedStore(f"{path} is damaged: check its disk ({reason})")
        note.unlink()  # It was repaired.


def translated_in_use(error: sqlite3.Error | MemoryError, path: Path) -> StorageError:
    """As `translated`; notes damage for the next start, which cannot look for it everywhere."""
    if isinstance(error, MemoryError):
        return StorageError(f"{path} was not read or written: {explanation(error)}")
    if _is_damage(error):
        with suppress(OSError):
            _damage_note(path).touch()
    return translated(error, path)


def _is_damage(error: sqlite3.Error) -> bool:
    code = getattr(error, "sqlite_errorcode", 0) & 0xFF
    return code in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)


def _allow_shrinking(writer: sqlite3.Connection) -> None:
    """Write a file of an earlier version once more, if that takes no longer than a second.

    Only a file that was made with this setting, or is written as a whole, can become shorter.
    """
    (setting,) = writer.execute("PRAGMA auto_vacuum").fetchone()
    (used_bytes,) = writer.execute("SELECT sum(bytes) FROM totals").fetchone()
    if setting == 0 and used_bytes is not None and used_bytes <= REWRITTEN_BYTES_MAX:
        writer.execute("PRAGMA auto_vacuum = INCREMENTAL")
        with suppress(sqlite3.OperationalError):  # The disk is full, or the file is being read.
            writer.execute("VACUUM")


def translated(error: sqlite3.Error, path: Path) -> StorageError:
    """An error of SQLite as one of ours, in one line, with what to do about it."""
    code = getattr(error, "sqlite_errorcode", 0)
    if code in (sqlite3.SQLITE_IOERR_FSYNC, sqlite3.SQLITE_IOERR_DIR_FSYNC):
        return SyncFailed(f"{path} could not be synced to disk: restart the node ({error})")
    primary = code & 0xFF  # The rest of an extended code is detail.
    if primary == sqlite3.SQLITE_FULL:
        return DiskFull(f"no room left to write {path}: free some space on its disk")
    if _is_damage(error):
        return StorageError(f"{path} is damaged: check its disk ({error})")
    if primary in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED):
        return StorageError(f"{path} is held by another program ({error})")
    return StorageError(f"{path} could not be read or written ({error})")
