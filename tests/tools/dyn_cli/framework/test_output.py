"""What is printed, and figures as text."""

from __future__ import annotations

import shutil
import subprocess

import pytest

from dyn_cli.framework.failures import OutputClosed
from dyn_cli.framework.output import (
    counted,
    line_of,
    note,
    print_json,
    print_table,
    print_text,
    shown,
    size,
    span,
    typed,
)


def test_bytes_are_text_where_they_are_utf_8_and_base64_elsewhere():
    assert shown("Käse".encode()) == "Käse"
    assert shown(b"") == ""
    assert shown(b"a\xff") == {"base64": "Yf8="}


KEYS = [
    b"user:1",
    "Käse".encode(),
    b"it's a $key",
    b"a\nb\\'\t\x01",
    b"\xff7",
    b"$'a'",
    b"~",
    b"#",
    b"*",
]


@pytest.mark.skipif(shutil.which("bash") is None, reason="needs bash")
def test_a_shell_reads_a_typed_key_as_the_same_bytes():
    words = b" ".join(typed(key).encode() for key in KEYS)
    done = subprocess.run(
        ["bash", "-c", b"printf '%s\\0' " + words], capture_output=True, check=True
    )
    assert done.stdout.split(b"\0")[:-1] == KEYS


def test_a_line_is_a_key_as_it_is_unless_it_is_no_printable_line():
    lines = ["user:1", "Käse", "it's a $key", "$'a\\nb\\\\\\'\\t\\001'", "$'\\3777'"]
    assert [line_of(key) for key in KEYS[:5]] == lines


def test_a_document_is_one_line_of_utf_8(capsysbinary):
    print_json({"key": "Käse", "lines": "a\nb"})
    assert capsysbinary.readouterr().out == '{"key": "Käse", "lines": "a\\nb"}\n'.encode()


def test_text_is_printed_with_the_bytes_that_the_shell_passed_on(capsysbinary):
    print_text("a\udcff")
    assert capsysbinary.readouterr().out == b"a\xff\n"


def test_no_name_turns_the_terminal_or_forges_a_line(capsys):
    name = "a\x1b[31m\x9b2J\u202e\nforged"
    print_text(f"bucket {name}")
    print_json({name: name})
    print_table(("name",), [(name,)])
    note(name)
    shown = capsys.readouterr()
    lines = [*shown.out.splitlines(), *shown.err.splitlines()]
    assert len(lines) == 5, "with the title of the table"
    assert all(line.isprintable() for line in lines)


def test_a_table_is_aligned_and_nothing_is_cut_off(capsys):
    long = "x" * 300
    print_table(("name", "what"), [("n1", None), ("n22", long), ("[n3]", 7)])
    assert capsys.readouterr().out.splitlines() == [
        "name  what",
        "n1",
        f"n22   {long}",
        "[n3]  7",
    ]


def test_output_that_nobody_reads_raises_output_closed(monkeypatch):
    class Gone:
        def write(self, data):
            raise BrokenPipeError

    class Stdout:
        buffer = Gone()

    monkeypatch.setattr("sys.stdout", Stdout())
    with pytest.raises(OutputClosed):
        print_text("hello")


@pytest.mark.parametrize(
    ("data_bytes", "text"),
    [
        (-1, "?"),
        (0, "0 B"),
        (1023, "1023 B"),
        (1024, "1.0 KiB"),
        (1536, "1.5 KiB"),
        (3 * 1024**3, "3.0 GiB"),
        (5000 * 1024**4, "5000.0 TiB"),
    ],
)
def test_a_size_is_in_the_largest_unit_that_gives_at_least_1(data_bytes, text):
    assert size(data_bytes) == text


def test_one_is_singular():
    assert [counted(n, "token") for n in (0, 1, 2)] == ["0 tokens", "1 token", "2 tokens"]
    assert counted(2, "copy", "copies") == "2 copies"


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(0, "0 s"), (0.4, "0 s"), (59.6, "1 min"), (90, "1 min 30 s"), (90_000, "1 d 1 h")],
)
def test_a_duration_is_in_its_two_largest_units(seconds, text):
    assert span(seconds) == text
