"""The SQLite file: opening it, upgrading its format, and translating its errors.

The format is identified by the application id and the user version in the file's header. A file
from another program, or from a newer release, is rejected before anything in it is changed. A file
in an older format is upgraded when it is opened. A file with no tables and neither number is either
new, or was left by a process that exited while creating it. Its tables are then created in one
transaction.

    format 1  the number of batches is in a separate table
    format 2  the number of batches is in the table of totals
    format 3  newer rows may be in a commit log, which older releases would not read
    format 4  large values may be in a separate table, to which their rows refer

A new file has format 3, and is upgraded to format 4 when the first value is stored in the table of
large values. Until then, the node can be downgraded to release 0.1
(`NodeStorage.allow_large_table`).
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from urllib.parse import quote

from dynamo_py.errors import DiskFull, StorageError, SyncFailed
from dynamo_py.runtime.process_limits import explanation
from dynamo_py.storage.durable_files import create_private, rewrite
from dynamo_py.storage.engine import DamagedStore, Space
from dynamo_py.storage.engines.sqlite_locks import LockKeepingConnection

APPLICATION_ID = 0x64796E6F  # "dyno"
FORMAT_VERSION = 3
FORMAT_WITH_LARGE_TABLE = 4
PAGE_BYTES = 8192
CACHE_BYTES = 16 * 1024 * 1024
"""Page cache size of each of the two connections. The operating system's cache serves the rest."""

LOG_FILE_BYTES = 64 * 1024 * 1024
"""Size to which SQLite's log file is truncated when it is reset. A smaller file is overwritten."""

BUSY_TIMEOUT_S = 1.0
"""How long to wait for another program that has locked the file, such as a backup."""

REWRITTEN_BYTES_MAX = 64 * 1024 * 1024
"""Maximum amount of data in an older file that is rewritten on opening, so that it can shrink."""

READER_STATEMENTS_CACHED = 256
WRITER_STATEMENTS_CACHED = 12
"""Maximum number of prepared statements that the writer keeps. Each number of rows in a checkpoint
step has its own statement, which holds on to its last values and so can take several MB."""

SQLITE_VERSION_MIN = (3, 32, 0)
"""The first SQLite version that allows 32,766 variables in a statement."""

BATCHES = 0
"""The key of the row in the ``totals`` table that counts batches. No space has this number."""

TABLES: dict[Space, str] = {
    Space.RECORDS: "records",
    Space.HINTS: "hints",
    Space.META: "meta",
}
LARGE_TABLE = "large_values"
"""The table of large values for all spaces. A row with a large value holds its id instead."""
MOVED_TABLE = "moved_until"
"""The table that records the last key examined while large values are moved out of their rows."""

SCHEMA = {
    **{
        table: f"CREATE TABLE {table} (partition INTEGER NOT NULL, key BLOB NOT NULL,"
        " value BLOB NOT NULL, checksum INTEGER NOT NULL,"
        " PRIMARY KEY (partition, key)) WITHOUT ROWID"
        for table in TABLES.values()
    },
    "totals": "CREATE TABLE totals (space INTEGER PRIMARY KEY, rows INTEGER, bytes INTEGER)",
    LARGE_TABLE: f"CREATE TABLE {LARGE_TABLE} (id INTEGER PRIMARY KEY, value BLOB NOT NULL)",
    MOVED_TABLE: f"CREATE TABLE {MOVED_TABLE} (partition INTEGER, key BLOB)",
}
"""The definition of each table. The exact text is part of the disk format: see `check_schema`."""


@contextmanager
def opening(path: Path) -> Iterator[None]:
    """Translate errors while the file is being opened. Corruption becomes `DamagedStore`."""
    try:
        yield
    except sqlite3.Error as error:
        raise translated(error, path) from error


def open_writer(path: Path, *, opens_malformed: bool) -> sqlite3.Connection:
    """Open the only connection that writes, creating or upgrading the file if needed."""
    if sqlite3.sqlite_version_info < SQLITE_VERSION_MIN:
        needed = ".".join(map(str, SQLITE_VERSION_MIN))
        raise StorageError(
            f"SQLite {sqlite3.sqlite_version} is too old, {needed} is needed:"
            " use a Python that has it"
        )
    _check_header(path)
    try:
        # If an earlier process failed to sync SQLite's log, it may be only in the page cache.
        with suppress(FileNotFoundError):  # There is no log after a clean shutdown.
            rewrite(path.with_name(f"{path.name}-wal"))
    except OSError as error:
        raise StorageError(f"{path}-wal could not be written ({error.strerror})") from error
    with suppress(OSError):  # SQLite will report the same error.
        create_private(path)  # SQLite gives its auxiliary files the same permissions.
    try:
        writer = _connect(path, mode="rwc", statements_cached=WRITER_STATEMENTS_CACHED)
        try:
            _prepare(writer, path, opens_malformed)
            writer.keep_locks(path)
        except BaseException:
            writer.close()
            raise
    except sqlite3.Error as error:
        raise translated(error, path) from error
    except OSError as error:
        raise StorageError(f"{path} could not be opened ({error.strerror})") from error
    return writer


def _check_header(path: Path) -> None:
    """Raise `DamagedStore` for header damage that SQLite would mistake for a newer format."""
    try:
        with path.open("rb") as file:
            header = file.read(100)
    except OSError:
        return  # The file does not exist yet, or SQLite will report the same error.
    # A complete header has 100 bytes. SQLite itself decides what a shorter file is.
    if len(header) < 100:
        return
    # SQLite's file format defines only the versions 1 and 2, and the schema formats up to 4.
    write_version, read_version = header[18:20]
    schema_format = int.from_bytes(header[44:48])
    if max(write_version, read_version) > 2 or schema_format > 4:
        raise DamagedStore(f"{path} is damaged: its header is not sound")


def open_reader(path: Path) -> sqlite3.Connection:
    """Open a connection in read-only mode."""
    try:
        reader = _connect(path, mode="ro", statements_cached=READER_STATEMENTS_CACHED)
        # A damaged value may appear to be text. It must fail its checksum, not UTF-8 decoding.
        reader.text_factory = bytes
        return reader
    except sqlite3.Error as error:
        raise translated(error, path) from error


def uri_of(path: Path) -> str:
    """Return a file's URI. `Path.as_uri` would import an HTTP client, perhaps in a forked child."""
    return f"file://{quote(bytes(path.absolute()))}"


def _connect(path: Path, *, mode: str, statements_cached: int) -> LockKeepingConnection:
    """Open a connection in SQLite's URI ``mode``. Raises `DamagedStore` for a damaged schema."""
    connection = sqlite3.connect(
        f"{uri_of(path)}?mode={mode}",
        uri=True,
        factory=LockKeepingConnection,
        timeout=BUSY_TIMEOUT_S,
        isolation_level=None,  # Transactions are started and committed explicitly.
        check_same_thread=False,  # Each batch may be written by a different thread.
        cached_statements=statements_cached,
    )
    try:
        _limit_cache(connection)  # This reads the schema.
    except BaseException as error:
        connection.close()
        if isinstance(error, UnicodeDecodeError):  # SQLite's message quotes the damaged text.
            raise DamagedStore(f"{path} is damaged: check its disk (malformed schema)") from error
        raise
    return connection


def _limit_cache(connection: sqlite3.Connection) -> None:
    connection.execute(f"PRAGMA cache_size = {-CACHE_BYTES // 1024}")


def _prepare(writer: sqlite3.Connection, path: Path, opens_malformed: bool) -> None:
    """Check the file, configure the writer, and create or upgrade the tables.

    With ``opens_malformed``, a file that fails SQLite's integrity check is opened anyway.
    """
    is_new = _is_new(writer, path)
    check_schema(writer, path, SCHEMA)
    if is_new:
        writer.execute(f"PRAGMA page_size = {PAGE_BYTES}")
        _limit_cache(writer)  # SQLite has converted the limit into a number of smaller pages.
        writer.execute("PRAGMA auto_vacuum = INCREMENTAL")
    (journal_mode,) = writer.execute("PRAGMA journal_mode = WAL").fetchone()
    if journal_mode != "wal":
        raise StorageError(f"{path} cannot be opened with a write-ahead log on this file system")
    # The engine checkpoints SQLite's log itself, so that it controls when the disk is busy.
    writer.execute("PRAGMA wal_autocheckpoint = 0")
    writer.execute(f"PRAGMA journal_size_limit = {LOG_FILE_BYTES}")
    writer.execute("PRAGMA fullfsync = ON")  # For macOS: see `durable_files.sync_file`.
    # Some SQLite builds overwrite deleted data with zeros, which is as slow as storing it.
    writer.execute("PRAGMA secure_delete = OFF")
    # SQLite copies the pages that a statement changes, in case it fails midway. By default, the
    # copies go into a temporary file, which would be created and removed for each batch.
    writer.execute("PRAGMA temp_store = MEMORY")
    if is_new:
        _create_tables(writer)
    else:
        with suppress(DamagedStore) if opens_malformed else nullcontext():
            _check_if_marked(writer, path)
        if version_of(writer) < FORMAT_VERSION:
            _upgrade(writer)
        _allow_shrinking(writer)
    # Release 0.1 ignores this table, and can read the file as long as the table is empty.
    if LARGE_TABLE not in stored_schema(writer):
        writer.execute(SCHEMA[LARGE_TABLE])


def stored_schema(connection: sqlite3.Connection) -> dict[str, str]:
    """Return the file's definitions by name, in lower case, because SQLite ignores the case."""
    rows = connection.execute("SELECT CAST(name AS BLOB), CAST(sql AS BLOB) FROM sqlite_master")
    return {_lowered(name): _lowered(definition) for name, definition in rows}


def _lowered(column: bytes | None) -> str:
    return (column or b"").lower().decode(errors="replace")


def check_schema(connection: sqlite3.Connection, path: Path, schema: Mapping[str, str]) -> None:
    """Raise `DamagedStore` if the file defines a name differently from ``schema``.

    SQLite accepts any damage that leaves valid SQL, such as another name or type for a column.
    """
    for name, definition in stored_schema(connection).items():
        if name in schema and definition != schema[name].lower():
            raise DamagedStore(f"{path} is damaged: check its disk (malformed schema of {name})")


def version_of(writer: sqlite3.Connection) -> int:
    """Return the file's format number."""
    (version,) = writer.execute("PRAGMA user_version").fetchone()
    assert isinstance(version, int)
    return version


def _is_new(writer: sqlite3.Connection, path: Path) -> bool:
    """Return whether the file has no tables yet. Raises `StorageError` for an unknown format."""
    (application_id,) = writer.execute("PRAGMA application_id").fetchone()
    version = version_of(writer)
    tables = set(stored_schema(writer))
    if (application_id, version, len(tables)) == (0, 0, 0):
        return True
    is_ours = tables >= set(TABLES.values())
    has_our_id = application_id == APPLICATION_ID
    # A small unknown version may come from a newer release, but a large one must be damage.
    is_plausible_version = 0 <= version < 256
    # A file with only our id or only our tables is more likely damaged than foreign.
    if has_our_id != is_ours or (is_ours and not is_plausible_version):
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
    """Create the tables of a new file and set its format, in one transaction."""
    writer.execute("BEGIN IMMEDIATE")
    for table in TABLES.values():
        writer.execute(SCHEMA[table])
    # The size of each table, updated in the same transactions as the tables. The `BATCHES` row
    # holds twice the number of batches. Flipping its lowest bit gives an otherwise empty
    # transaction something to write, which forces a sync. Its ``bytes`` are the number of the last
    # batch at the last clean shutdown. All totals fit in one page, which every commit writes.
    writer.execute(SCHEMA["totals"])
    numbers = [BATCHES, *(space.value for space in Space)]
    writer.executemany("INSERT INTO totals VALUES (?, 0, 0)", [(number,) for number in numbers])
    writer.execute(f"PRAGMA application_id = {APPLICATION_ID}")
    writer.execute(f"PRAGMA user_version = {FORMAT_VERSION}")
    writer.execute("COMMIT")


def _upgrade(writer: sqlite3.Connection) -> None:
    """Upgrade a file from format 1 or 2 to format 3."""
    writer.execute("BEGIN IMMEDIATE")
    if version_of(writer) == 1:
        writer.execute(f"INSERT INTO totals SELECT {BATCHES}, count, 0 FROM syncs")
        writer.execute("DROP TABLE syncs")
    writer.execute(f"PRAGMA user_version = {FORMAT_VERSION}")
    writer.execute("COMMIT")


def begin_large_table(writer: sqlite3.Connection) -> None:
    """Upgrade the file to format 4, within a transaction. Existing large values are moved later."""
    writer.execute(SCHEMA[MOVED_TABLE])
    writer.execute(f"INSERT INTO {MOVED_TABLE} VALUES (-1, x'')")
    writer.execute(f"PRAGMA user_version = {FORMAT_WITH_LARGE_TABLE}")


def damage_marker(path: Path) -> Path:
    """Return the path of the empty marker file that records damage found while in use."""
    return path.with_name(f"{path.name}-damaged")


def _check_if_marked(writer: sqlite3.Connection, path: Path) -> None:
    """If the damage marker exists, check the whole file, and raise `DamagedStore` if it is damaged.

    The full check runs only in that case, because it takes at least a second per GB.
    """
    marker = damage_marker(path)
    if marker.exists():
        check_structure(writer, path)
        marker.unlink()  # The file has been repaired.


def check_structure(connection: sqlite3.Connection, path: Path) -> None:
    """Read the whole file. Mark it and raise `DamagedStore` if its pages do not fit together."""
    try:
        (found,) = connection.execute("PRAGMA integrity_check(1)").fetchone()
    except (sqlite3.Error, MemoryError) as error:
        raise translated_in_use(error, path) from error
    text = found.decode(errors="replace") if isinstance(found, bytes) else found
    if text != "ok":
        raise marked_damage(path, text.splitlines()[-1])


def marked_damage(path: Path, reason: object) -> DamagedStore:
    """Create the damage marker, and return the error for a malformed file."""
    with suppress(OSError):
        damage_marker(path).touch()
    return DamagedStore(f"{path} is damaged: check its disk ({reason})")


def translated_in_use(error: sqlite3.Error | MemoryError, path: Path) -> StorageError:
    """Convert an error like `translated` does, and create the damage marker if it is corruption.

    The marker makes the next start check the whole file, which is too slow to do at every start.
    """
    if isinstance(error, MemoryError):
        return StorageError(f"{path} was not read or written: {explanation(error)}")
    return marked_damage(path, error) if _is_damage(error) else translated(error, path)


def _is_damage(error: sqlite3.Error) -> bool:
    """Return whether a SQLite error means that the file is corrupt."""
    # The higher bits of an extended error code only add detail.
    code = getattr(error, "sqlite_errorcode", 0) & 0xFF
    if code == sqlite3.SQLITE_ERROR:  # A damaged schema can be valid SQL with other names.
        return any(
            text in str(error) for text in ("no such column", "has no column", "ON CONFLICT")
        )
    return code in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)


def _allow_shrinking(writer: sqlite3.Connection) -> None:
    """Rewrite a file from an earlier release so that it can shrink, if that takes at most a second.

    A file can shrink only if it was created with ``auto_vacuum``, or completely rewritten with it.
    """
    (auto_vacuum,) = writer.execute("PRAGMA auto_vacuum").fetchone()
    # The condition skips the `BATCHES` row, which holds no size.
    (used_bytes,) = writer.execute("SELECT sum(bytes) FROM totals WHERE space > 0").fetchone()
    if auto_vacuum == 0 and used_bytes is not None and used_bytes <= REWRITTEN_BYTES_MAX:
        writer.execute("PRAGMA auto_vacuum = INCREMENTAL")
        with suppress(sqlite3.OperationalError):  # The disk is full, or the file is being read.
            writer.execute("VACUUM")


def translated(error: sqlite3.Error, path: Path) -> StorageError:
    """Convert a SQLite error into a `StorageError` whose one-line message says what to do."""
    code = getattr(error, "sqlite_errorcode", 0)
    if code in (sqlite3.SQLITE_IOERR_FSYNC, sqlite3.SQLITE_IOERR_DIR_FSYNC):
        return SyncFailed(f"{path} could not be synced to disk: restart the node ({error})")
    primary = code & 0xFF  # The higher bits of an extended error code only add detail.
    if primary == sqlite3.SQLITE_FULL:
        return DiskFull(f"no room left to write {path}: free some space on its disk")
    if _is_damage(error):
        return DamagedStore(f"{path} is damaged: check its disk ({error})")
    if primary in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED):
        return StorageError(f"{path} is held by another program ({error})")
    return StorageError(f"{path} could not be read or written ({error})")
