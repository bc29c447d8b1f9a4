"""Generates inputs for the fuzzer. The first bytes of an input select the import options.

In each tuple of choices, a value is repeated to make it more likely.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from random import Random

from dyn_cli.files.plans import ImportOptions
from dyn_cli.framework.failures import Refused
from fuzzers.csv_files.checks import check_file, exported
from fuzzers.csv_files.tables import generate_keys, generate_table

INPUT_BYTES_MAX = 4096
_OPTIONS: dict[str, tuple[object, ...]] = {
    "key": ("id", "id", "id", None, "column_1"),
    "encoding": (*[None] * 8, "utf-8", "utf-16", "cp932", "iso2022_jp", "cp037"),
    "delimiter": (*[None] * 6, ",", "\t", " ", "§", "\\"),
    "quoting": (*[None] * 4, "double", "none", "backslash"),
    "decimal": (None, None, ".", ","),
    "columns": (*[None] * 6, ("id",), ("id", "a"), ("id", "a", "b")),
    "header_line": (*[None] * 8, 1, 3),
}
_TOKENS = (
    *(bytes([each]) for each in b'",;\t|\r\n\0\\ \xff\xc3.-e{}[]'),
    *(b'""', b'","', b"\r\n", b"\\N", b"\\x", b"\\777", b"\xef\xbb\xbf", b"\xff\xfe", b"\x1f\x8b"),
    *(b"sep=;\n", b"id", b"1.250", b"1e999", b"9" * 320, b"[" * 1100, b"\\ud800", "§".encode()),
    *(b"counter", b"set", b"map", b"cbor", b"json", b"base64", b"null"),
    b'\nb,k,map,"{""a_map"":{""b_set"":[""c""],""d_counter"":1,""e_flag"":true}}",\n',
    b'\nb,k,text,x,"{""fields"":{""type"":""set""},""expires_ms"":1}"\n',
)


def seed_input(random: Random) -> bytes:
    """Return a generated table or export, with random options or with none."""
    if random.random() < 0.3:
        # Each byte is an index into one option's values, and None leaves the option unset.
        no_options = bytes(values.index(None) for values in _OPTIONS.values())
        return no_options + exported(generate_keys(random))
    return random.randbytes(len(_OPTIONS)) + generate_table(random).data


def mutated(data: bytes, random: Random) -> bytes:
    """Return ``data`` with a few random insertions, deletions and repetitions."""
    # Each edit replaces the bytes from ``start`` to ``stop``, which may be none, with ``new``.
    for _ in range(random.choice((1, 2, 4, 12))):
        start = random.randint(0, len(data))
        stop = start + random.choice((0, 0, 1, 1, 4, 40))
        token = random.choice(_TOKENS)
        repeated = data[start:stop] * 3
        new = random.choice((token, token, token, b"", random.randbytes(1), repeated))
        data = data[:start] + new + data[stop:]
    return data[:INPUT_BYTES_MAX]


def check_input(path: Path, data: bytes) -> None:
    """Check one fuzzer input. The reader is allowed to reject the file."""
    # Each of the first bytes selects the value of one option. The remaining bytes are the file.
    chosen = {
        name: values[byte % len(values)]
        for (name, values), byte in zip(_OPTIONS.items(), data, strict=False)
    }
    path.write_bytes(data[len(_OPTIONS) :])
    with suppress(Refused):
        check_file(path, ImportOptions(**chosen), Random(len(data)))  # type: ignore[arg-type]
