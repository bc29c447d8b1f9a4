"""Text files as streams of UTF-8: bounded lines, encodings and compression."""

from __future__ import annotations

import gzip
import io
from pathlib import Path

import pytest

from dyn_cli.files.stream import EXCERPT_BYTES, find_encoding, first_bytes, open_text, read_line
from dyn_cli.framework.failures import Refused

MIB = 1024 * 1024


@pytest.mark.slow
@pytest.mark.parametrize("size_bytes", [2, MIB - 1, MIB, MIB + 1, 2 * MIB, 2 * MIB + 1, 5 * MIB])
def test_a_line_above_the_limit_is_skipped_and_the_next_one_is_read(size_bytes: int) -> None:
    line = b"x" * (size_bytes - 1) + b"\n"
    stream = io.BytesIO(line + b"next")
    expected = line if size_bytes <= 2 * MIB else line[:EXCERPT_BYTES]
    assert read_line(stream, 2 * MIB) == (expected, size_bytes)
    assert read_line(stream, 2 * MIB) == (b"next", 4)
    assert read_line(stream, 2 * MIB) == (b"", 0)


def text_of(path: Path, data: bytes, named: str | None = None) -> bytes:
    path.write_bytes(data)
    with open_text(path, find_encoding(path, first_bytes(path), named)) as stream:
        return stream.read()


@pytest.mark.slow
@pytest.mark.parametrize("is_late", [True, False])
def test_one_latin_1_line_does_not_change_the_utf_8_lines(is_late: bool, tmp_path: Path) -> None:
    lines = ["1,Zoë\n".encode(), b"2,plain\n" * 300_000, "3,René Hervé\n".encode("latin-1")]
    data = b"".join(lines if is_late else reversed(lines))
    assert text_of(tmp_path / "a", data) == data


@pytest.mark.parametrize(
    "phrase", ["Viel Spaß…", "„Viel Spaß“", "SOCIÉTÉ\xa0: x", "«\xa0café\xa0»", "MAÇÃ”", "HYVÄ”"]
)
@pytest.mark.parametrize("others", [1, 500])
def test_windows_1252_may_have_sequences_that_are_valid_utf_8(
    phrase: str, others: int, tmp_path: Path
) -> None:
    text = "1,Müller\n" * others + f"2,{phrase}\n" * 2
    assert text_of(tmp_path / "a", text.encode("cp1252")) == text.encode()


def test_many_rare_letters_of_utf_8_are_not_taken_for_such_sequences(tmp_path: Path) -> None:
    data = "1,\u07c5\u07c5\n".encode() * 9 + "2,René\n".encode("cp1252")
    with pytest.raises(Refused, match="mix UTF-8"):
        text_of(tmp_path / "a", data)


@pytest.mark.parametrize("word", ["PÅ", "voilà", "są", "MILOŠ", "TGFβ", "Iași", "日本", "a—b"])
def test_a_word_in_utf_8_is_not_taken_for_such_a_sequence(word: str, tmp_path: Path) -> None:
    data = f"1,{word}\n".encode() + "2,René\n".encode("cp1252")
    assert text_of(tmp_path / "a", data) == data


@pytest.mark.parametrize("padding", [0, MIB])
def test_a_carriage_return_inside_a_json_row_is_no_line_break(padding: int, tmp_path: Path) -> None:
    data = b'{"key":"k","value":{"a":\r1,"b":"%b"}}\n{"key":"l","value":2}\n' % (b"x" * padding)
    assert text_of(tmp_path / "a", data) == data
    assert text_of(tmp_path / "a", b'{"a":1}\r{"a":2}\r') == b'{"a":1}\n{"a":2}\n'


def test_a_file_that_is_mostly_not_utf_8_but_partly_is_refused(tmp_path: Path) -> None:
    with pytest.raises(Refused, match=r"mix UTF-8 .* --encoding cp1252"):
        text_of(tmp_path / "a", "1,Zoë\n".encode() + "2,René\n".encode("latin-1") * 5)


@pytest.mark.parametrize(
    ("saved_as", "named"),
    [
        ("cp1252", None),
        ("mac_roman", "mac_roman"),
        ("utf-8-sig", "utf-8"),
        ("utf-8", "utf-8-sig"),
        ("utf-16", "utf-16-le"),
        ("utf-16-be", "utf-16"),
        ("utf-32-le", None),
    ],
)
@pytest.mark.parametrize("line_break", ["\n", "\r"])
def test_a_named_encoding_is_read_like_a_detected_one(
    saved_as: str, named: str | None, line_break: str, tmp_path: Path
) -> None:
    data = f"id,name{line_break}1,Zoë".encode(saved_as)
    assert text_of(tmp_path / "a", data, named) == "id,name\n1,Zoë".encode()


def test_an_encoding_that_contradicts_the_byte_order_mark_is_refused(tmp_path: Path) -> None:
    with pytest.raises(Refused, match="leave out --encoding"):
        text_of(tmp_path / "a", "Zoë".encode("utf-8-sig"), "cp1252")


def test_invalid_utf_16_stays_invalid(tmp_path: Path) -> None:
    data = "a\ud800b\nc".encode("utf-16", "surrogatepass")
    assert text_of(tmp_path / "a", data) == b"a\xffb\nc"


@pytest.mark.parametrize(("saved_as", "named"), [("utf-8-sig", None), ("utf-8", "utf-8")])
def test_a_truncated_gzip_file_is_refused_before_any_row_is_read(
    saved_as: str, named: str | None, tmp_path: Path
) -> None:
    path = tmp_path / "a.gz"
    path.write_bytes(gzip.compress(("1,a\n" * 200_000).encode(saved_as))[:-20])
    with pytest.raises(Refused, match="not complete"):
        find_encoding(path, first_bytes(path), named)
